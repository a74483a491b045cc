// The part of an update on a device that all optimizers share. Nothing is read back.
#include <ATen/ops/add.h>

#include <algorithm>
#include <vector>

#include "millrace/model/device.h"
#include "millrace/optim/optimizer.h"

namespace millrace {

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
      range.gradient.div_(factors.samples);
      if (factors.clip != 1) {
        range.gradient.mul_(factors.clip);
      }
      const at::Tensor delta = delta_on_device(range);
      at::Tensor written = window_of(target);
      if (factors.delta_only) {
        written.copy_(delta);
      } else {
        at::add_out(written, range.current, delta);
      }
      range.gradient.zero_();
    }
  }
}

}  // namespace millrace
