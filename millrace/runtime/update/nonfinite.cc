#include "millrace/runtime/update/nonfinite.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <optional>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/model/device.h"
#include "millrace/model/graph/converted.h"
#include "millrace/optim/find_nonfinite.h"

namespace millrace::internal {
namespace {

constexpr int64_t kAllFinite = std::numeric_limits<int64_t>::max();

}  // namespace

void GradientCheck::add(const at::Tensor& gradient, int64_t offset, int64_t step) {
  if (!gradient.is_cpu()) {
    add_on_device(gradient, offset);
    return;
  }
  if (const std::optional<int64_t> index = find_nonfinite(gradient, {0, gradient.numel()})) {
    fail(offset + *index, step);
  }
}

// Times zero, what is not finite becomes NaN, and max() finds the first NaN.
void GradientCheck::add_on_device(const at::Tensor& gradient, int64_t offset) {
  for (int64_t begin = 0; begin < gradient.numel(); begin += kDeviceWindowElements) {
    const auto [value, index] =
        gradient.slice(0, begin, begin + kDeviceWindowElements).mul(0).max(0);
    const at::Tensor element = index.add(offset + begin).masked_fill_(value.eq(0), kAllFinite);
    first_ = first_.defined() ? first_.minimum(element) : element;
  }
}

void GradientCheck::finish(int64_t step) {
  if (first_.defined()) {
    const auto element = std::exchange(first_, at::Tensor()).item<int64_t>();
    if (element != kAllFinite) {
      fail(element, step);
    }
  }
}

void GradientCheck::fail(int64_t element, int64_t step) const {
  const std::vector<ParameterSlot>& slots = held_.stage.slots();
  const auto after = std::ranges::upper_bound(slots, element, {}, &ParameterSlot::offset);
  throw Error(ErrorCode::kDiverged,
              fmt::format("the gradient of \"{}\" in stage {} is NaN or infinite at step {}: "
                          "training has diverged; try a smaller lr, or set on_nonfinite = "
                          "\"skip\" or \"continue\"",
                          std::prev(after)->name, held_.index, step + 1));
}

// The loss's denominators are the batch's statistics. A model whose batch stays whole may have
// none.
bool has_no_targets(const Model& model, const Batch& microbatch) {
  const std::vector<std::string>& names = model.converted->signature.value_names();
  const Tensors values = microbatch.inputs();
  for (std::size_t i = 0; i < values.size(); ++i) {
    const at::Tensor& value = values[i];
    if (names[i].starts_with("statistic.")
            ? value.numel() == 1 && value.item<double>() == 0
            : !model.converted->whole_batch.empty() && value.scalar_type() == at::kLong &&
                  value.lt(0).all().item<bool>()) {
      return true;
    }
  }
  return false;
}

void check_single_sample(const HeldStage& held) {
  for (std::size_t i = 0; i < held.buffers.size(); ++i) {
    const std::string& name = held.stage.buffer_slots()[i].name;
    if (name.ends_with("running_var") && held.buffers[i].isnan().all().item<bool>()) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("a batch of one sample makes \"{}\" NaN: batch norm expects more "
                              "than one value per channel when training; use drop_last",
                              name));
    }
  }
}

void BufferBackup::save(const HeldStage& held, int64_t step) {
  if (held.buffers.empty() || by_step_.contains(step)) {
    return;
  }
  Saved& saved = by_step_[step];
  saved.buffer_samples = held.buffer_samples;
  for (const at::Tensor& buffer : held.buffers) {
    saved.buffers.push_back(buffer.clone());
  }
}

void BufferBackup::finish(HeldStage& held, int64_t last_step, bool skipped) {
  const auto later = by_step_.upper_bound(last_step);
  if (skipped && later != by_step_.begin()) {
    const Saved& saved = by_step_.begin()->second;
    for (std::size_t i = 0; i < held.buffers.size(); ++i) {
      held.buffers[i].copy_(saved.buffers[i]);
    }
    held.buffer_samples = saved.buffer_samples;
    // Without a flush, later steps may have begun on top of the skipped one.
    for (auto each = later; each != by_step_.end(); ++each) {
      each->second = saved;
    }
  }
  by_step_.erase(by_step_.begin(), later);
}

}  // namespace millrace::internal
