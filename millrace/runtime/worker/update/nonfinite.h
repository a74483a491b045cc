// What [train] on_nonfinite needs of a rank: finding a NaN or an infinity in a gradient, and
// undoing what the forward passes of a skipped step did to running statistics.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <map>
#include <vector>

#include "millrace/runtime/worker/held_stage.h"

namespace millrace::internal {

// Throws the error that ends a diverged run if a part of a stage's gradient is not finite. `step`
// counts the run's steps from 0.
class GradientCheck {
 public:
  // Has an entry for each parameter within each range.
  struct Scan {
    std::vector<int64_t> starts;  // in the flat gradient, ascending
    at::Tensor maxima;            // of the absolute values; undefined without entries
  };

  explicit GradientCheck(const HeldStage& held) : held_(held) {}

  // On the CPU: a contiguous part of the stage's flat gradient, from element `offset` on.
  void add(const at::Tensor& gradient, int64_t offset, int64_t step) const;

  // On a device: scan() queues the work for ascending ranges, and inspect() checks one of them in
  // the host's copy of the maxima.
  Scan scan(const std::vector<ShardRange>& ranges, bool sets_found_inf);
  void inspect(const at::Tensor& maxima, const std::vector<int64_t>& starts, ShardRange range,
               int64_t step) const;
  // For UpdateFactors. Once it is 1 it stays so, because the next step may be queued already.
  const at::Tensor& found_inf() const { return found_inf_; }

  // Throws the error for an element of the flat gradient.
  [[noreturn]] void fail(int64_t element, int64_t step) const;

 private:
  const HeldStage& held_;
  at::Tensor found_inf_;
  at::Tensor one_;
};

// Whether the loss of a converted model's microbatch is a mean over no target, and therefore NaN.
bool has_no_targets(const Model& model, const Batch& microbatch);

// The running variances of converted batch norm layers, concatenated. Undefined without any.
at::Tensor running_variances(const HeldStage& held);
// After the forward pass of a single sample, given those on the host: throws if it gave a layer a
// single value per channel, whose variance is NaN.
void check_single_sample(const HeldStage& held, const at::Tensor& variances);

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
