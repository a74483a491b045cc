#include "millrace/methods/dflop/torch/balanced_feed.h"

#include <fmt/format.h>

#include <algorithm>
#include <optional>
#include <utility>

#include "millrace/base/error.h"

namespace millrace {

std::vector<SampleSize> sample_sizes(const Dataset& dataset, std::span<const int64_t> indices) {
  std::vector<SampleSize> sizes;
  for (const int64_t index : indices) {
    const std::optional<SampleSize> size = dataset.sample_size(index);
    if (!size || size->images < 0 || size->tokens < 0) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("sample {} has no size or a negative one; Dataset::sample_size() "
                              "must give one for every sample or for none",
                              index))
          .at_key("data");
    }
    sizes.push_back(*size);
  }
  return sizes;
}

BalancedStep balance_step(const Dataset& dataset, const SizeWeights& weights,
                          std::span<const int64_t> indices, const StepLayout& layout) {
  BalancedStep step;
  step.starts.push_back(0);
  for (const std::vector<std::size_t>& microbatch :
       assign_step(sample_loads(sample_sizes(dataset, indices), weights), layout)) {
    for (const std::size_t sample : microbatch) {
      step.indices.push_back(indices[sample]);
    }
    step.starts.push_back(std::ssize(step.indices));
  }
  return step;
}

BalancedFeed::BalancedFeed(const Dataset& sized, const Dataset& dataset,
                           std::shared_ptr<const std::vector<int64_t>> order, int64_t batch,
                           int64_t first_step, const StepLayout& layout, const Model& model)
    : Feed(layout.microbatches),
      sized_(sized),
      dataset_(dataset),
      order_(std::move(order)),
      batch_(batch),
      first_step_(first_step),
      layout_(layout),
      weights_(model.size_weights),
      dtype_(model.dtype()) {
  MILLRACE_CHECK(batch >= 1 && layout.microbatches >= 1 && first_step >= 0 &&
                 model.converted == nullptr);
}

int64_t BalancedFeed::step_samples(int64_t step) const {
  return std::clamp<int64_t>(std::ssize(*order_) - (first_step_ + step) * batch_, 0, batch_);
}

std::shared_ptr<const BalancedStep> BalancedFeed::step_of(int64_t microbatch) const {
  constexpr std::size_t kKeptSteps = 16;
  const int64_t step = microbatch / layout_.microbatches;
  const std::lock_guard lock(mutex_);
  if (const auto known = recent_.find(step); known != recent_.end()) {
    return known->second;
  }
  if (recent_.size() >= kKeptSteps) {
    recent_.erase(recent_.begin());
  }
  const int64_t begin = std::min<int64_t>((first_step_ + step) * batch_, std::ssize(*order_));
  const std::span<const int64_t> indices(order_->data() + begin,
                                         static_cast<std::size_t>(step_samples(step)));
  return recent_[step] =
             std::make_shared<BalancedStep>(balance_step(sized_, weights_, indices, layout_));
}

int64_t BalancedFeed::first_place(int64_t microbatch) const {
  return step_of(microbatch)->starts[static_cast<std::size_t>(microbatch % layout_.microbatches)];
}

int64_t BalancedFeed::part_samples(int64_t microbatch) const {
  const std::shared_ptr<const BalancedStep> step = step_of(microbatch);
  const auto own = static_cast<std::size_t>(microbatch % layout_.microbatches);
  return step->starts[own + 1] - step->starts[own];
}

Batch BalancedFeed::part(int64_t microbatch) const {
  const std::shared_ptr<const BalancedStep> step = step_of(microbatch);
  const auto first = step->indices.begin() + first_place(microbatch);
  const int64_t count = part_samples(microbatch);
  return DatasetFeed(dataset_, std::vector<int64_t>(first, first + count), count, 0, 1, dtype_)
      .part(0);
}

}  // namespace millrace
