// The epochs of a resolved run: training steps, evaluation, checkpoints, replanning and recovery.
// With several processes, all make the same calls in the same order, and only process 0 writes.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/core/events.h"
#include "millrace/core/trace.h"
#include "millrace/train/loop/run_control.h"
#include "millrace/train/loop/speedometer.h"
#include "millrace/train/prepare.h"
#include "millrace/train/state/checkpointing.h"
#include "millrace/train/state/replication.h"
#include "millrace/train/trial_step.h"

namespace millrace {

struct TrainResult {
  Trace measured;  // of the last plan
  DoneEvent done;
  std::optional<EvalEvent> evaluation;  // the last one
};

// Accuracy and mean loss from the sums of an evaluation.
EvalEvent eval_event(const LossSums& sums, int64_t epoch, int64_t step);

// The same for a graph, with the sums of its validation nodes, which may be none.
EvalEvent eval_event(const LossSums& sums, const LossSums& validation, int64_t epoch, int64_t step);

// Adds the error in the label's units, if `event` is of a regression on `data`.
EvalEvent with_rmse(EvalEvent event, const Model& model, const Dataset& data);

// The data of a run whose workload is `streamed`.
struct EpochStreams {
  BatchStream& train;
  BatchStream* test = nullptr;
  int64_t epochs = 1;     // as Trainer::fit() counts them
  bool in_total = false;  // from the beginning of the run instead
};

// The world and the plan of the processes that survived a failure.
struct Survivors {
  World* world = nullptr;  // null: this process is alone
  ResolvedRun run;
  std::string cause;
};

// What the owner of the world does when fit() recovers from replicas in memory.
struct RecoveryHooks {
  // Destroys the failed world and joins the survivors in a new one.
  std::function<Survivors(const Error& failure, const ResolvedRun& run)> regroup;
  // The world that regroup() joined, also if it threw later; null if it joined none.
  std::function<World*()> world;
};

class TrainingLoop {
 public:
  // `world` is null for one process. It, `callback` and `control` must outlive the loop.
  TrainingLoop(ResolvedRun run, World* world, const Callback& callback, RecoveryHooks hooks = {},
               RunControl* control = nullptr);

  // Under [parallel] replan, fit() may replace it.
  const ResolvedRun& run() const { return run_; }
  Session& session() { return *session_; }
  int64_t steps_done() const { return position_.step; }
  const RunPosition& position() const { return position_; }
  bool pauses() const {
    return control_.update || control_.has_external_model() || (control_.pauses && can_pause_);
  }
  bool is_computing() const { return session_ != nullptr && session_->is_computing(); }
  // Continues at the same position with the run that `prepare` returns, and its initial state.
  void replace_run(const std::function<ResolvedRun()>& prepare);
  // Collective, between segments; see Trainer.
  void set_training_graphs(const std::string& manifest, const StateDict& tensors);
  // The run's model, with those graphs.
  const Model& model() const { return variants_.empty() ? run_.model() : *variants_.back().model; }

  // Collective. Process 0 runs `callbacks`, and the others make the calls that it forwards.
  void run_callbacks(const std::function<void()>& callbacks);
  // In process 0, before it makes that call itself. Needs RunControl::allows_calls.
  void forward(const ForwardedCall& call);

  // These throw if the optimizer rejects the settings, or if the plan must own the update.
  void check_settings(const std::vector<OptimizerSettings>& groups) const;
  void check_custom_update() const;
  void load(const StateDict& values);
  // The resumed checkpoint's text and tensors of the caller. Training discards them.
  std::pair<std::string, StateDict> take_user_state() { return std::exchange(user_state_, {}); }

  // Continues from a checkpoint that check_resume() has accepted. Returns notes for the user.
  std::vector<std::string> resume(const ResumePoint& point);
  // Whether fit() would make no step.
  bool is_finished(const EpochStreams* streams) const;

  // Trains to the last step, with checkpoints below `run_dir`. After a stop request the pipeline
  // drains, a checkpoint is written, and done.interrupted is true.
  TrainResult fit(const std::string& run_dir, const EpochStreams* streams = nullptr);

  // One update on a batch that is the same in every process. Returns its mean loss.
  double step(const StepInput& input);
  // The same under rule bsp, in a session of its own, after which all state is as before.
  TrialStep try_step(const StepInput& input);
  // The passes of a step. Returns its loss and, in process 0, its gradients.
  std::pair<double, StateDict> compute_gradients(const Batch& batch);

  // Nothing if a stop request came before every sample was seen.
  std::optional<EvalEvent> evaluate(const Dataset& dataset);
  std::optional<EvalEvent> evaluate(BatchStream& stream);
  std::vector<Tensors> predict(BatchStream& stream);

  // Writes a checkpoint below `run_dir`. `is_extra`: that is not the run's own folder.
  void save(const std::string& run_dir, bool is_extra = false);
  // Until this or the next step, checkpoints follow what callbacks do to settings and generators.
  void seal_checkpoints() { unsealed_.clear(); }

 private:
  struct Variant {
    std::string manifest;
    std::shared_ptr<const Model> model;  // its address must not change while a session uses it
  };

  bool streamed() const { return run_.workload->streamed; }
  void advance(int64_t steps);
  bool reached_last_step() const;
  LrSchedule lr_schedule() const;
  void start_session(SessionSetup setup);
  void start_run();
  void restart_session(const SessionSetup& setup, std::vector<StatePiece> state);
  using TrainSteps = std::function<int64_t(const RunPosition& start, const Callback& callback)>;
  StepEvent run_unreported(const TrainSteps& train, const SegmentOptions& options);
  StepEvent run_step(const StepInput& input, bool keeps_gradients, UpdateObserver* observer);
  StepEvent with_update(const std::function<StepEvent()>& run);
  StepEvent run_external_step();
  void run_segment(const TrainSteps& train);
  void throw_failure();
  void finish_callbacks();
  int64_t last_epoch_of(const EpochStreams& streams) const;
  void begin_streams(const EpochStreams& streams);
  void save_after_failure(const std::string& run_dir);
  EvalEvent report_evaluation(const EvalEvent& event);
  bool is_interrupted() { return session_->all_reduce_or(callback_.should_stop()); }
  // Whether something that happens every `epochs` epochs is due now.
  bool due(int64_t epochs) const;
  // Collective: whether any process was asked to stop.
  bool agree_to_stop();
  // Adds the speed and the time left.
  void report_step(StepEvent event);
  void run_epochs(const std::string& run_dir, const EpochStreams* streams, TrainResult& result);
  void evaluate_test_set(const EpochStreams* streams, TrainResult& result);
  std::optional<EvalEvent> evaluate_graph(const Dataset& dataset);
  void train_source_segment();
  void train_stream_epoch(BatchStream& stream, const std::string& run_dir);
  bool train_until_pause(BatchStream& stream, const std::string& run_dir, bool begins);
  LossSums evaluate_until_pause(BatchStream& stream, bool begins);
  // Collective: whether the stream has only paused (train/loop/pausing_stream.h).
  bool proceeds(BatchStream& stream);
  void check_stream(BatchStream& stream);
  bool save_time_has_come() const;
  // Collective: whether checkpoint_every_steps or checkpoint_every_s asks for a checkpoint now.
  bool checkpoint_is_due();
  void save_unless_saved(const std::string& run_dir);
  void record_caller_state(CheckpointManifest& manifest);
  void update_unsealed();
  bool replicates() const { return world_ != nullptr && run_.config.parallel.replicates(); }
  // Takes the snapshots that are due; with `all`, those of both kinds.
  void replicate(bool all);
  bool can_recover_from(const Error& failure) const;
  // Throws `failure` if no complete snapshot is left.
  void recover(const Error& failure);
  void continue_on(Survivors survivors, const Error& failure);
  int64_t begin_segment(int64_t max_steps);
  void end_segment();
  void report_first_steps(const std::optional<Trace>& measured);
  int64_t in_whole_rounds(int64_t steps) const;
  void consider_replanning();
  bool change_plan(const Trace& measured);

  ResolvedRun run_;
  World* world_;
  const Callback& callback_;
  RecoveryHooks hooks_;
  RunControl default_control_;
  RunControl& control_;
  std::vector<Variant> variants_;  // the most recently used last
  std::unique_ptr<Session> session_;
  std::unique_ptr<BatchSource> source_;  // of the session; null for streams
  double time_scale_;                    // real seconds per emulated second; 1 without emulation
  Speedometer speed_;
  int64_t total_steps_ = 0;  // 0: unknown
  RunPosition position_;
  int64_t fitted_epochs_ = 0;  // of streams: where the last fit() that finished ended
  int64_t last_epoch_ = 1;     // and where the current one will
  std::optional<int64_t> unfinished_epochs_;  // the argument of a fit() that stopped or failed
  int64_t samples_ = 0;
  int64_t fit_begin_step_ = 0;
  int64_t plan_step_ = 0;               // at which the current plan began
  int64_t replan_interval_ = 0;         // steps
  std::optional<int64_t> next_replan_;  // step at which the planner runs again
  std::string saved_in_;                // the checkpoint that holds the state at `saved_at_`
  std::optional<RunPosition> saved_at_;
  // By path: only what record_caller_state() wrote into the checkpoints of this step.
  std::map<std::string, CheckpointManifest> unsealed_;
  std::pair<std::string, StateDict> user_state_;
  double saved_s_ = 0;  // when fit() began or last saved
  int64_t evaluated_at_ = -1;
  int64_t reported_step_ = 0;      // the last, in process 0
  BatchStream* stream_ = nullptr;  // while fit() reads it
  std::string stream_state_;       // at `position_`, while no fit() runs
  // The resumed checkpoint's identity, until a stream has been compared with it.
  std::optional<RunIdentity> resumed_identity_;
  Replication replication_;
  int64_t recovered_at_ = -1;  // the furthest step before the last recovery
  bool stopped_ = false;
  bool interrupted_ = false;  // stopped by Callback::stop_requested
  bool can_pause_ = false;
  std::optional<Error> divergence_;  // until throw_failure()
  bool reported_divergence_ = false;
  bool reported_first_steps_ = false;
};

}  // namespace millrace
