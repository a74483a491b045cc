// EarlyUpdate: one optimizer step of a stage on the CPU that is applied to each gradient bucket as
// soon as its all-reduce ends, while later buckets are still on the link. The result has the bits
// of a step over the whole gradient.
//
// Lives from a REDUCE to its STEP, on the rank's thread.
#pragma once

#include <ATen/core/Tensor.h>

#include <vector>

#include "millrace/runtime/worker/held_stage.h"

namespace millrace::internal {

class EarlyUpdate {
 public:
  // Begins the stage's next weight version. No pass may run before finish().
  EarlyUpdate(HeldStage& held, const UpdateFactors& factors, bool checks_finite);

  // Updates a range whose gradient is reduced. If `checks_finite`, a range with a NaN or an
  // infinity stays among the remaining ones, for the STEP to report.
  void apply(ShardRange range);
  // What is not updated yet, ascending.
  std::vector<ShardRange> remaining() const;
  // Updates the remaining ranges.
  void finish();

  // The buffer of the new version.
  const at::Tensor& target() const { return target_; }

 private:
  HeldStage& held_;
  const bool checks_finite_;
  const at::Tensor current_;
  at::Tensor target_;
  std::vector<ShardRange> updated_;  // ascending
};

}  // namespace millrace::internal
