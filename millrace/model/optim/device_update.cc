// The part of an update by tensor operators that all optimizers share: on a device, and of whole
// matrices anywhere. Nothing is read back.
#include <ATen/ops/_foreach_copy.h>
#include <ATen/ops/_foreach_div.h>
#include <ATen/ops/_foreach_zero.h>
#include <ATen/ops/add.h>
#include <ATen/ops/full.h>

#include <algorithm>
#include <optional>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/model/device.h"
#include "millrace/model/optim/optimizer.h"

namespace millrace {
namespace {

// Turns the gradient sum into the clipped mean, applies the delta for it, and clears it.
template <typename DeltaOf>
void apply_tensor_update(const DeviceUpdate& range, at::Tensor target, const UpdateFactors& factors,
                         const DeltaOf& delta_of) {
  range.gradient.div_(factors.samples);
  if (factors.clip != 1) {
    range.gradient.mul_(factors.clip);
  }
  const at::Tensor delta = delta_of();
  if (factors.delta_only) {
    target.copy_(delta);
  } else {
    at::add_out(target, range.current, delta);
  }
  range.gradient.zero_();
}

}  // namespace

struct Optimizer::Run {
  int64_t offset;        // in the layout
  int64_t whole_offset;  // in a buffer of the whole stage
  int64_t count;
  double age;
  Hyperparameters settings;
};

// Counts the update. Parameters are merged where they can be, to launch few kernels.
std::vector<Optimizer::Run> Optimizer::begin_runs(const UpdateFactors& factors,
                                                  at::IntArrayRef whole_offsets) {
  const std::vector<Hyperparameters> settings = settings_for(factors);
  const std::vector<int64_t>& offsets = layout_.offsets;
  double* ages = updates_.defined() ? updates_.data_ptr<double>() : nullptr;
  std::vector<Run> runs;
  for (std::size_t p = 0; p < offsets.size(); ++p) {
    const int64_t end = p + 1 < offsets.size() ? offsets[p + 1] : layout_.elements;
    if (ages != nullptr) {
      ages[p] += 1;
    }
    if (is_matrix(p)) {
      continue;
    }
    const Run next{offsets[p], whole_offsets[p], end - offsets[p], ages != nullptr ? ages[p] : 0,
                   settings[group_of_[p] + 1]};
    if (!runs.empty() && runs.back().whole_offset + runs.back().count == next.whole_offset &&
        runs.back().age == next.age && runs.back().settings == next.settings) {
      runs.back().count += next.count;
    } else {
      runs.push_back(next);
    }
  }
  return runs;
}

void Optimizer::update_on_device(const at::Tensor& current, at::Tensor& target,
                                 at::Tensor& gradient_sum, const UpdateFactors& factors,
                                 at::IntArrayRef whole_offsets) {
  for (const Run& run : begin_runs(factors, whole_offsets)) {
    for (int64_t first = 0; first < run.count; first += kDeviceWindowElements) {
      const auto window_of = [&](const at::Tensor& buffer) {
        const int64_t begin = buffer.numel() > layout_.elements ? run.whole_offset : run.offset;
        return buffer.narrow(0, begin + first, std::min(kDeviceWindowElements, run.count - first));
      };
      const DeviceUpdate range{window_of(current), window_of(gradient_sum), run.offset + first,
                               run.age, run.settings};
      apply_tensor_update(range, window_of(target), factors,
                          [&] { return delta_on_device(range); });
    }
  }
}

Tensors FusedUpdate::parts_of(const at::Tensor& state) const {
  Tensors parts;
  for (std::size_t i = 0; i < offsets.size(); ++i) {
    parts.push_back(state.narrow(0, offsets[i], weights[i].numel()));
  }
  return parts;
}

void Optimizer::update_fused(const at::Tensor& current, at::Tensor& target,
                             at::Tensor& gradient_sum, const UpdateFactors& factors,
                             at::IntArrayRef whole_offsets) {
  const double divisor = factors.samples / factors.clip;
  std::optional<at::Tensor> grad_scale;
  if (layout_.store.dtype() == at::kFloat) {  // the kernels take no float64 scale
    grad_scale = at::full({}, divisor, gradient_sum.options());
  }
  std::optional<at::Tensor> found_inf;
  if (factors.found_inf.defined()) {
    found_inf = factors.found_inf;
  }
  std::vector<FusedUpdate> calls;
  Tensors sources;
  Tensors targets;
  Tensors gradients;
  for (const Run& run : begin_runs(factors, whole_offsets)) {
    if (run.count == 0) {
      continue;
    }
    auto call = std::ranges::find_if(calls, [&run](const FusedUpdate& each) {
      return each.age == run.age && each.settings == run.settings;
    });
    if (call == calls.end()) {
      call = calls.insert(call, FusedUpdate{run.age, run.settings, grad_scale, found_inf});
    }
    const auto part_of = [&](const at::Tensor& buffer) {
      return buffer.narrow(0, buffer.numel() > layout_.elements ? run.whole_offset : run.offset,
                           run.count);
    };
    sources.push_back(part_of(current));
    call->weights.push_back(targets.emplace_back(part_of(target)));
    call->gradients.push_back(gradients.emplace_back(part_of(gradient_sum)));
    call->offsets.push_back(run.offset);
  }
  if (calls.empty()) {
    return;
  }
  if (target.const_data_ptr() != current.const_data_ptr()) {
    at::_foreach_copy_(targets, sources);
  }
  if (!grad_scale) {
    at::_foreach_div_(gradients, at::Scalar(divisor));
  }
  for (const FusedUpdate& call : calls) {
    fused_kernel_(call);
  }
  at::_foreach_zero_(gradients);
}

at::Tensor Optimizer::delta_of_matrix(const DeviceUpdate& /*parameter*/,
                                      const MatrixShape& /*shape*/) {
  throw Error(ErrorCode::kInternal, "this optimizer does not update whole matrices");
}

void Optimizer::update_matrices(const at::Tensor& current, at::Tensor& target,
                                at::Tensor& gradient_sum, const UpdateFactors& factors) {
  const std::vector<Hyperparameters> settings = settings_for(factors);
  const std::vector<int64_t>& offsets = layout_.offsets;
  for (std::size_t p = 0; p < offsets.size(); ++p) {
    if (!is_matrix(p)) {
      continue;
    }
    const int64_t end = p + 1 < offsets.size() ? offsets[p + 1] : layout_.elements;
    const auto part_of = [&](const at::Tensor& buffer) {
      return buffer.narrow(0, offsets[p], end - offsets[p]);
    };
    const DeviceUpdate parameter{part_of(current), part_of(gradient_sum), offsets[p], 0,
                                 settings[group_of_[p] + 1]};
    apply_tensor_update(parameter, part_of(target), factors,
                        [&] { return delta_of_matrix(parameter, layout_.matrices[p]); });
  }
}

}  // namespace millrace
