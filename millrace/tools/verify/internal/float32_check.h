// Compares the updates of a float32 run. Rounding differences must not be amplified: Adam turns a
// tiny difference in a gradient into an update of the opposite sign. So gradients are compared with
// the reference's, and each update with the one that the run's own gradient gives.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "millrace/tools/verify/aggregation_oracle.h"
#include "millrace/tools/verify/internal/run_updates.h"
#include "millrace/tools/verify/oracle.h"

namespace millrace::internal {

class Float32Check {
 public:
  Float32Check(const VerifiedRun& run, Comparison& compare);

  // Called for every step, in order. `facts` has the plan's stages; each holder of a tied weight
  // has the gradient of its own uses only.
  void step(int64_t step, const std::vector<RunUpdate>& updates, const StepFacts& facts);

 private:
  void check_gradients(int64_t step, const std::vector<RunUpdate>& updates, const StepFacts& facts);
  void check_update(int64_t step, const RunUpdate& update, double clip);
  double clip_of(const std::vector<RunUpdate>& updates) const;

  const VerifiedRun& run_;
  Comparison& compare_;
  AggregationOracle aggregation_;
  std::vector<std::unique_ptr<Optimizer>> optimizers_;  // by stage
  Tensors weights_;                                     // by stage: after the run's last update
};

// The loss and gradients of a step under a schedule with a flush, from the weights that `updates`
// started from. It uses the run's microbatches: others would round differently, and a ReLU whose
// input is almost zero would then change the gradient by far more than rounding does. `buffers`: by
// stage, updated.
StepFacts flush_step_by_stages(const VerifiedRun& run, int64_t step,
                               const std::vector<RunUpdate>& updates,
                               const std::vector<Tensors>& buffers);

}  // namespace millrace::internal
