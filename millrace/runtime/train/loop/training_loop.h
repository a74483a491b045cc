// TrainingLoop: runs the epochs of a resolved run. It cuts them into segments, and between these it
// lets its parts save, evaluate, replan and recover. Each part owns its state and refers only to
// parts that are declared before it.
//
// With several processes, all make the same calls in the same order, and only process 0 writes.
//
// - Saves and snapshots happen between segments, so they hold one consistent step. Slow work runs
//   at process barriers, which wait while heartbeats arrive. It never runs while a rank waits to
//   receive, because that has a timeout.
// - Replanning, export, saving without a shared folder and recovery all move a session's state,
//   whole or sharded, through train/state/state_transfer.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "millrace/core/events.h"
#include "millrace/core/trace.h"
#include "millrace/runtime/train/loop/active_run.h"
#include "millrace/runtime/train/loop/call_relay.h"
#include "millrace/runtime/train/loop/caller_state.h"
#include "millrace/runtime/train/loop/checkpointer.h"
#include "millrace/runtime/train/loop/recovery.h"
#include "millrace/runtime/train/loop/replanner.h"
#include "millrace/runtime/train/loop/run_control.h"
#include "millrace/runtime/train/loop/run_evaluator.h"
#include "millrace/runtime/train/loop/step_monitor.h"
#include "millrace/runtime/train/loop/step_runner.h"

namespace millrace {

struct TrainResult {
  Trace measured;  // of the last plan
  DoneEvent done;
  std::optional<EvalEvent> evaluation;  // the last one
};

class TrainingLoop {
 public:
  // `world` is null for one process. It, `callback` and `control` must outlive the loop.
  TrainingLoop(ResolvedRun run, World* world, const Callback& callback, RecoveryHooks hooks = {},
               RunControl* control = nullptr);

  // Continues from a checkpoint that check_resume() has accepted. Returns notes for the user.
  std::vector<std::string> resume(const ResumePoint& point);
  // Continues at the same position with the run that `prepare` returns, and its initial state.
  void replace_run(const std::function<ResolvedRun()>& prepare);
  // Trains to the last step, with checkpoints below `run_dir`. After a stop request the pipeline
  // drains, a checkpoint is written, and done.interrupted is true.
  TrainResult fit(const std::string& run_dir, const EpochStreams* streams = nullptr);

  // fit() may replace these two.
  const ResolvedRun& run() const { return active_.run(); }
  Session& session() { return active_.session(); }

  ActiveRun& active() { return active_; }
  const ActiveRun& active() const { return active_; }
  CallerState& caller_state() { return caller_state_; }
  CallRelay& relay() { return relay_; }
  Checkpointer& checkpointer() { return checkpointer_; }
  StepRunner& runner() { return runner_; }
  RunEvaluator& evaluator() { return evaluator_; }
  Recovery& recovery() { return recovery_; }

 private:
  BatchStream* begin_streams(const EpochStreams& streams);
  void run_epochs(const std::string& run_dir, const EpochStreams* streams, TrainResult& result);
  void save_and_evaluate(const std::string& run_dir, const EpochStreams* streams, bool ends_epoch,
                         TrainResult& result);
  void after_recovery(const RecoveryEvent& event);
  void evaluate_test_set(const EpochStreams* streams, TrainResult& result);
  // Collective: whether any process was asked to stop.
  bool agree_to_stop();
  void train_source_segment();
  void train_stream_epoch(BatchStream& stream, const std::string& run_dir);
  bool train_until_pause(BatchStream& stream, const std::string& run_dir, bool begins);
  int64_t limit_segment(int64_t steps) const;
  void run_segment(const TrainSteps& train);

  const Callback& callback_;
  RunControl default_control_;
  RunControl& control_;
  ActiveRun active_;
  RunProgress& progress_ = active_.progress();
  CallerState caller_state_{active_, control_, callback_};
  CallRelay relay_{active_, control_, caller_state_};
  Checkpointer checkpointer_{active_, control_, callback_, caller_state_, relay_};
  StepMonitor monitor_{active_, callback_};
  StepRunner runner_{active_, control_, callback_, caller_state_, relay_, checkpointer_, monitor_};
  RunEvaluator evaluator_{active_, callback_, relay_};
  Replanner replanner_{active_, control_, callback_};
  Recovery recovery_;

  // Of the current fit().
  int64_t fit_begin_step_ = 0;
  int64_t evaluated_at_ = -1;
  bool stopped_ = false;
  bool interrupted_ = false;  // stopped by Callback::stop_requested
};

}  // namespace millrace
