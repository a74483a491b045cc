// What a method changes in `millrace verify`. Most methods need nothing, because the builtin
// references run any model's layers. One that feeds or computes a step differently registers a
// constant VerifyHooks as VERIFY_HOOKS(symbol).
#pragma once

#include <cstdint>
#include <functional>
#include <span>
#include <string>

#include "millrace/runtime/train/prepare.h"
#include "millrace/tools/verify/oracle.h"

namespace millrace {

namespace internal {
class VerifiedRun;
}

// A reference that starts each step from the run's weights.
struct WholeModelReference {
  std::string text;  // what it computes, for the report
  // Called for every step in order, with all weights in model order. The facts have one stage.
  std::function<StepFacts(int64_t step, const Tensors& weights)> step;
};

// Only `applies` is required.
struct VerifyHooks {
  bool (*applies)(const ResolvedRun& job) = nullptr;
  // If so, the first epochs are verified, and not the last steps of the first epoch.
  bool (*step_is_epoch)(const ResolvedRun& job) = nullptr;
  // Puts a step's samples in the order in which the run takes them.
  void (*order_samples)(const internal::VerifiedRun& run, std::span<int64_t> indices) = nullptr;
  // Throws Error(kUnsupported) for a run that cannot be verified. Called in every process.
  void (*check_supported)(const internal::VerifiedRun& run) = nullptr;
  // Replaces the builtin references under rule bsp, and computes whole batches in either dtype.
  // Its formulas may round differently where a tensor's true gradient is zero, so gradients are
  // compared relative to their layer's largest. `run` outlives the result.
  WholeModelReference (*reference)(const internal::VerifiedRun& run) = nullptr;
  // What the reference has in common with the run, and therefore does not check.
  const char* shared_with_run = "the layers' forward passes and the optimizer's formula";
  // For finite differences: adds to a batch of the dataset what the method's feed would.
  void (*complete_batch)(Batch& batch, int64_t samples) = nullptr;
};

// Those of the first method that applies; the defaults if none does.
VerifyHooks find_verify_hooks(const ResolvedRun& job);

}  // namespace millrace
