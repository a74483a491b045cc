#include "millrace/runtime/worker/feed.h"

#include <fmt/format.h>

#include <algorithm>
#include <new>
#include <utility>

#include "millrace/base/error.h"

namespace millrace {
namespace {

int64_t num_filled_parts(int64_t samples, int64_t parts, int64_t least_samples) {
  return std::clamp<int64_t>(samples / least_samples, 1, parts);
}

std::vector<int64_t> filled_sizes(int64_t samples, int64_t parts, int64_t least_samples) {
  std::vector<int64_t> sizes =
      split_evenly(samples, num_filled_parts(samples, parts, least_samples));
  sizes.resize(static_cast<std::size_t>(parts));
  return sizes;
}

}  // namespace

int64_t least_microbatch(const Model& model) {
  if (!model.mixes_samples()) {
    return 1;
  }
  if (model.converted != nullptr) {
    return 2;  // its graphs have no shapes
  }
  const std::vector<TensorSpecs> outputs = layer_outputs(model);
  for (int index = 0; index < std::ssize(model.layers); ++index) {
    if (model.layers[static_cast<std::size_t>(index)]->mixes_samples()) {
      const TensorSpec input = layer_inputs(model, outputs, index).front();
      if (input.dynamic || input.sample_shape.empty() ||
          input.sample_elements() == input.sample_shape.front()) {
        return 2;
      }
    }
  }
  return 1;
}

std::vector<int64_t> microbatch_sizes(const Model& model, int64_t samples, int64_t parts) {
  return filled_sizes(samples, parts, least_microbatch(model));
}

std::vector<int64_t> Feed::even_sizes(int64_t samples) const {
  return filled_sizes(samples, parts_, least_samples_);
}

void Feed::set_parts(int64_t parts, const Model& model) {
  parts_ = parts;
  least_samples_ = parts > 1 ? least_microbatch(model) : 1;
}

Feed::Part Feed::find(int64_t microbatch) const {
  const int64_t step = microbatch / parts_;
  const int64_t part = microbatch % parts_;
  const int64_t samples = step_samples(step);
  const int64_t filled = num_filled_parts(samples, parts_, least_samples_);
  if (part >= filled) {
    return {step, samples, 0};
  }
  // The first `samples % filled` parts hold one sample more (split_evenly, without the vector).
  const int64_t base = samples / filled;
  const int64_t larger = samples % filled;
  return {step, part * base + std::min(part, larger), base + (part < larger ? 1 : 0)};
}

DatasetFeed::DatasetFeed(const Dataset& dataset, std::vector<int64_t> order, int64_t batch,
                         int64_t first_step, int64_t parts, at::ScalarType dtype,
                         const Model* model)
    : DatasetFeed(dataset, std::make_shared<const std::vector<int64_t>>(std::move(order)), batch,
                  first_step, parts, dtype, model) {}

DatasetFeed::DatasetFeed(const Dataset& dataset, std::shared_ptr<const std::vector<int64_t>> order,
                         int64_t batch, int64_t first_step, int64_t parts, at::ScalarType dtype,
                         const Model* model)
    : Feed(parts),
      dataset_(&dataset),
      order_(std::move(order)),
      batch_(batch),
      first_step_(first_step),
      dtype_(dtype),
      model_(model) {
  MILLRACE_CHECK(batch >= 1 && parts >= 1 && first_step >= 0);
  if (model != nullptr) {
    set_parts(parts, *model);
  }
}

int64_t DatasetFeed::num_steps() const {
  const auto samples = std::ssize(*order_);
  return std::max<int64_t>(0, (samples + batch_ - 1) / batch_ - first_step_);
}

int64_t DatasetFeed::step_samples(int64_t step) const {
  const int64_t begin = (first_step_ + step) * batch_;
  return std::clamp<int64_t>(std::ssize(*order_) - begin, 0, batch_);
}

Batch DatasetFeed::part(int64_t microbatch) const {
  const Part part = find(microbatch);
  if (model_ == nullptr || model_->converted == nullptr) {
    return load(part);
  }
  std::unique_lock lock(mutex_);
  if (whole_step_ != part.step) {
    whole_ = load({part.step, 0, step_samples(part.step)});
    whole_step_ = part.step;
  }
  const Batch whole = whole_;
  lock.unlock();
  return microbatch_of(*model_, whole, part.first, part.size);
}

Batch DatasetFeed::load(const Part& part) const {
  const int64_t* indices = order_->data() + (first_step_ + part.step) * batch_ + part.first;
  try {
    return dataset_->get(indices, part.size, dtype_);
  } catch (const std::bad_alloc&) {
    throw;
  } catch (...) {
    blame_sample(indices, part.size);
    throw;
  }
}

// Asks for the samples of a part that failed one by one, and throws what the first one that fails
// alone throws, with its index. A dataset need not know which of many it was.
void DatasetFeed::blame_sample(const int64_t* indices, int64_t count) const {
  for (int64_t i = 0; i < count; ++i) {
    const int64_t index = indices[i];
    const auto named = [index](const std::string& message) {
      return fmt::format("sample {} of the data cannot be loaded: {}", index, message);
    };
    try {
      dataset_->get(&index, 1, dtype_);
    } catch (const Error& error) {
      Error blamed(error.code(), named(error.message()));
      if (error.file()) {
        blamed.in_file(*error.file(), error.line().value_or(0));
      }
      if (error.key()) {
        blamed.at_key(*error.key());
      }
      throw Error(blamed);
    } catch (const std::bad_alloc&) {
      throw;
    } catch (const std::exception& error) {
      throw Error(ErrorCode::kBadFile, named(error.what()));
    }
  }
}

}  // namespace millrace
