// CurveTrainer: trains one candidate to a target, once for each seed and learning rate, and records
// its learning curves. All processes make the same calls, and get the same curves.
//
// It uses a Session without a TrainingLoop, which would save checkpoints and evaluates only by
// epochs. The clock runs from a barrier until all processes have drained the segment.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>

#include "millrace/core/report/curves.h"
#include "millrace/runtime/train/membership.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace::bench {

struct CurveOptions {
  QualityTarget target;
  std::optional<int64_t> eval_samples{};  // training samples between evaluations; unset: an epoch
  std::optional<double> max_s{};          // of training; checked at evaluations
  // Process 0 keeps each finished curve here, under a digest of what determines it.
  std::string folder{};
  PrepareOptions prepare{};  // its callback also gets evaluations and heartbeats
};

class CurveTrainer {
 public:
  // `membership` has joined, and outlives this.
  CurveTrainer(CurveOptions options, Membership& membership);

  // The curve that the folder has, or else a new one. It ends at the target, at the last step of
  // [train], or at the first evaluation from `give_up_step` on. Only the seed and the learning rate
  // may differ between calls, because the first plan is kept. Throws Error(kInterrupted) on a stop.
  LearningCurve curve(RunConfig config, std::optional<int64_t> give_up_step = std::nullopt);

 private:
  std::string file_of(const RunIdentity& identity, std::optional<int64_t> give_up_step) const;
  ResolvedRun prepare_run(const RunConfig& config, const std::shared_ptr<Workload>& workload);
  LearningCurve train(const ResolvedRun& run, std::optional<int64_t> give_up_step) const;
  CurvePoint evaluate(Session& session, const Dataset& test, CurvePoint point) const;

  CurveOptions options_;
  Membership& membership_;
  std::shared_ptr<const Reductions> reductions_;  // of the first run
};

}  // namespace millrace::bench
