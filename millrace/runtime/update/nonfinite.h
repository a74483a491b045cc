// What [train] on_nonfinite needs of a rank: finding a NaN or an infinity in a gradient, and
// undoing what the forward passes of a skipped step did to running statistics.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <map>

#include "millrace/runtime/held_stage.h"

namespace millrace::internal {

// Throws the error that ends a diverged run if a part of a stage's gradient is not finite: in add()
// on the CPU, and on a device in finish(), which reads back one scalar for all parts. `step` counts
// the run's steps from 0.
class GradientCheck {
 public:
  explicit GradientCheck(const HeldStage& held) : held_(held) {}

  // A contiguous part of the stage's flat gradient, from element `offset` on.
  void add(const at::Tensor& gradient, int64_t offset, int64_t step);
  void finish(int64_t step);
  // Throws the error for an element of the flat gradient.
  [[noreturn]] void fail(int64_t element, int64_t step) const;

 private:
  void add_on_device(const at::Tensor& gradient, int64_t offset);

  const HeldStage& held_;
  at::Tensor first_;  // the first such element since finish(), or the largest int64
};

// Whether the loss of a converted model's microbatch is a mean over no target, and therefore NaN.
bool has_no_targets(const Model& model, const Batch& microbatch);

// After the forward pass of a single sample: throws if it gave a converted batch norm layer a
// single value per channel, whose variance is NaN.
void check_single_sample(const HeldStage& held);

// Copies of a stage's buffers from before each step whose update is still to come.
class BufferBackup {
 public:
  // Called before every forward pass.
  void save(const HeldStage& held, int64_t step);
  // Called after the update that ends with `last_step`. If it was skipped, restores the buffers.
  void finish(HeldStage& held, int64_t last_step, bool skipped);

 private:
  struct Saved {
    Tensors buffers;
    int64_t buffer_samples = 0;
  };

  std::map<int64_t, Saved> by_step_;
};

}  // namespace millrace::internal
