// The epochs of a resolved run: training steps, evaluation, checkpoints and replanning. With
// several processes, all make the same calls in the same order, and only process 0 writes.
#pragma once

#include <memory>
#include <optional>
#include <string>

#include "millrace/core/events.h"
#include "millrace/core/trace.h"
#include "millrace/train/prepare.h"
#include "millrace/train/speedometer.h"

namespace millrace {

struct TrainResult {
  Trace measured;  // of the last plan
  DoneEvent done;
};

// Accuracy and mean loss from the sums of an evaluation.
EvalEvent eval_event(const LossSums& sums, const Model& model, int64_t epoch, int64_t step);

class TrainingLoop {
 public:
  // `world` is null for one process. It and `callback` must outlive the loop.
  TrainingLoop(ResolvedRun run, World* world, const Callback& callback);

  // Under [parallel] replan, fit() may replace it.
  const ResolvedRun& run() const { return run_; }
  Session& session() { return *session_; }

  // Continues from a checkpoint, a checkpoints folder or a run folder.
  void resume(const std::string& where);

  // Trains to the last step, with checkpoints below `run_dir`. After a stop request the pipeline
  // drains, a checkpoint is written, and done.interrupted is true.
  TrainResult fit(const std::string& run_dir);

  // One update on all of `batch`. Returns its mean loss in every process.
  double step(const Dataset& batch);

  // Nothing if a stop request came before every sample was seen.
  std::optional<EvalEvent> evaluate(const Dataset& dataset);

  // Writes a checkpoint below `run_dir`.
  void save(const std::string& run_dir);

 private:
  int64_t epoch() const { return step_ / order_.steps_per_epoch(); }
  int64_t step_in_epoch() const { return step_ % order_.steps_per_epoch(); }
  // Whether something that happens every `epochs` epochs is due now.
  bool due(int64_t epochs) const;
  // Collective: whether any process was asked to stop.
  bool agree_to_stop();
  // `callback_` with step events that also carry the speed and the time left.
  Callback step_callback();
  void report_step(StepEvent event);
  void train_segment();
  void report_first_steps(const std::optional<Trace>& measured);
  int64_t in_whole_rounds(int64_t steps) const;
  void consider_replanning();
  bool change_plan(const Trace& measured);

  ResolvedRun run_;
  World* world_;
  const Callback& callback_;
  SampleOrder order_;
  std::unique_ptr<Session> session_;
  double time_scale_;  // real seconds per emulated second; 1 without emulation
  Speedometer speed_;
  int64_t total_steps_;
  int64_t step_ = 0;
  int64_t samples_ = 0;
  int64_t plan_step_ = 0;               // at which the current plan began
  int64_t replan_interval_ = 0;         // steps
  std::optional<int64_t> next_replan_;  // step at which the planner runs again
  std::string saved_in_;                // the checkpoints folder that holds step `saved_at_`
  int64_t saved_at_ = -1;
  bool stopped_ = false;
  bool reported_divergence_ = false;
  bool reported_first_steps_ = false;
};

}  // namespace millrace
