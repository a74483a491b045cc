#include "millrace/runtime/worker/update/nonfinite.h"

#include <ATen/ops/_amp_foreach_non_finite_check_and_unscale.h>
#include <ATen/ops/_foreach_copy.h>
#include <ATen/ops/_foreach_norm.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/ones.h>
#include <ATen/ops/stack.h>
#include <ATen/ops/zeros.h>
#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <optional>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/optim/find_nonfinite.h"

namespace millrace::internal {
namespace {

bool is_running_variance(const BufferSlot& slot) { return slot.name.ends_with("running_var"); }

// One kernel per dtype on a device.
Tensors clone_together(const Tensors& tensors) {
  Tensors clones;
  std::map<at::ScalarType, std::pair<Tensors, Tensors>> by_dtype;
  for (const at::Tensor& tensor : tensors) {
    auto& [targets, sources] = by_dtype[tensor.scalar_type()];
    targets.push_back(clones.emplace_back(at::empty_like(tensor)));
    sources.push_back(tensor);
  }
  for (const auto& [dtype, lists] : by_dtype) {
    at::_foreach_copy_(lists.first, lists.second);
  }
  return clones;
}

}  // namespace

void GradientCheck::add(const at::Tensor& gradient, int64_t offset, int64_t step) const {
  if (const std::optional<int64_t> index = find_nonfinite(gradient, {0, gradient.numel()})) {
    fail(offset + *index, step);
  }
}

GradientCheck::Scan GradientCheck::scan(const std::vector<ShardRange>& ranges,
                                        bool sets_found_inf) {
  Scan result;
  Tensors pieces;
  for (const ShardRange range : ranges) {
    for (const ParameterSlot& slot : held_.stage.slots()) {
      const ShardRange piece = intersection(range, {slot.offset, slot.offset + slot.elements});
      if (piece.size() > 0) {
        result.starts.push_back(piece.begin);
        pieces.push_back(held_.reduced_gradient(piece));
      }
    }
  }
  if (pieces.empty()) {
    return result;
  }
  // This norm passes a NaN on, and cannot overflow.
  result.maxima = at::stack(at::_foreach_norm(pieces, std::numeric_limits<double>::infinity()));
  if (sets_found_inf) {
    if (!found_inf_.defined()) {
      found_inf_ = at::zeros({}, result.maxima.options().dtype(at::kFloat));
      one_ = at::ones({}, found_inf_.options());
    }
    at::_amp_foreach_non_finite_check_and_unscale_(result.maxima, found_inf_, one_);
  }
  return result;
}

void GradientCheck::inspect(const at::Tensor& maxima, const std::vector<int64_t>& starts,
                            ShardRange range, int64_t step) const {
  const ShardRange entries{std::ranges::lower_bound(starts, range.begin) - starts.begin(),
                           std::ranges::lower_bound(starts, range.end) - starts.begin()};
  if (const std::optional<int64_t> index = find_nonfinite(maxima, entries)) {
    fail(starts[static_cast<std::size_t>(*index)], step);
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

at::Tensor running_variances(const HeldStage& held) {
  Tensors variances;
  for (std::size_t i = 0; i < held.buffers.size(); ++i) {
    if (is_running_variance(held.stage.buffer_slots()[i])) {
      variances.push_back(held.buffers[i].flatten());
    }
  }
  return variances.empty() ? at::Tensor() : at::cat(variances);
}

void check_single_sample(const HeldStage& held, const at::Tensor& variances) {
  int64_t end = 0;
  for (std::size_t i = 0; i < held.buffers.size(); ++i) {
    const BufferSlot& slot = held.stage.buffer_slots()[i];
    if (!is_running_variance(slot)) {
      continue;
    }
    const int64_t begin = std::exchange(end, end + held.buffers[i].numel());
    if (variances.slice(0, begin, end).isnan().all().item<bool>()) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("a batch of one sample makes \"{}\" NaN: batch norm expects more "
                              "than one value per channel when training; use drop_last",
                              slot.name));
    }
  }
}

void BufferBackup::save(const HeldStage& held, int64_t step) {
  if (held.buffers.empty() || by_step_.contains(step)) {
    return;
  }
  Saved& saved = by_step_[step];
  saved.buffer_samples = held.buffer_samples;
  saved.buffers = clone_together(held.buffers);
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
