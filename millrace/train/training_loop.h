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
#include "millrace/train/trial_step.h"

namespace millrace {

struct TrainResult {
  Trace measured;  // of the last plan
  DoneEvent done;
  std::optional<EvalEvent> evaluation;  // the last one
};

// Accuracy and mean loss from the sums of an evaluation.
EvalEvent eval_event(const LossSums& sums, int64_t epoch, int64_t step);

// The data of a run whose workload is `streamed`.
struct EpochStreams {
  BatchStream& train;
  BatchStream* test = nullptr;
  int64_t epochs = 1;  // after those of the last fit() that finished
};

class TrainingLoop {
 public:
  // `world` is null for one process. It and `callback` must outlive the loop.
  TrainingLoop(ResolvedRun run, World* world, const Callback& callback);

  // Under [parallel] replan, fit() may replace it.
  const ResolvedRun& run() const { return run_; }
  Session& session() { return *session_; }
  int64_t steps_done() const { return position_.step; }

  // Continues from a checkpoint, a checkpoints folder or a run folder.
  void resume(const std::string& where);

  // Trains to the last step, with checkpoints below `run_dir`. After a stop request the pipeline
  // drains, a checkpoint is written, and done.interrupted is true.
  TrainResult fit(const std::string& run_dir, const EpochStreams* streams = nullptr);

  // One update on a batch that is the same in every process. Returns its mean loss.
  double step(const StepInput& input);
  // The same under rule bsp, in a session of its own, after which all state is as before.
  TrialStep try_step(const StepInput& input);

  // Nothing if a stop request came before every sample was seen.
  std::optional<EvalEvent> evaluate(const Dataset& dataset);
  std::optional<EvalEvent> evaluate(BatchStream& stream);

  // Writes a checkpoint below `run_dir`.
  void save(const std::string& run_dir);

 private:
  bool streamed() const { return run_.workload->streamed; }
  void advance(int64_t steps);
  bool reached_last_step() const;
  LrSchedule lr_schedule() const;
  void restart_session(const SessionSetup& setup, const StateDict& state);
  double run_step(const StepInput& input, Callback callback, UpdateObserver* observer);
  // Whether something that happens every `epochs` epochs is due now.
  bool due(int64_t epochs) const;
  // Collective: whether any process was asked to stop.
  bool agree_to_stop();
  // `callback_` with step events that also carry the speed and the time left.
  Callback step_callback();
  void report_step(StepEvent event);
  void train_dataset_segment();
  void train_stream_epoch(BatchStream& stream);
  int64_t begin_segment(int64_t max_steps);
  void end_segment(int64_t steps);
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
  int64_t total_steps_ = 0;  // 0: unknown
  RunPosition position_;
  int64_t fitted_epochs_ = 0;  // of streams: where the last fit() that finished ended
  int64_t last_epoch_ = 1;     // and where the current one will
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
