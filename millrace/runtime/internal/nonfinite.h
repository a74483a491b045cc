// What [train] on_nonfinite needs of a rank: finding a NaN or an infinity in a gradient, and
// undoing what the forward passes of a skipped step did to running statistics.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <map>

#include "millrace/runtime/held_stage.h"

namespace millrace::internal {

// Throws the error that ends a diverged run unless all of `gradient` is finite. That is a
// contiguous part of the stage's flat gradient, from element `offset` on. `step` counts the run's
// steps from 0.
void require_finite_gradient(const HeldStage& held, const at::Tensor& gradient, int64_t offset,
                             int64_t step);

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
