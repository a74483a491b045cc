// StepRunner: changes the weights: by single steps or a segment of steps, with Millrace's update or
// the caller's, or by loading values. All but the const methods are collective.
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/runtime/train/loop/active_run.h"
#include "millrace/runtime/train/loop/call_relay.h"
#include "millrace/runtime/train/loop/caller_state.h"
#include "millrace/runtime/train/loop/checkpointer.h"
#include "millrace/runtime/train/loop/step_monitor.h"
#include "millrace/runtime/train/trial_step.h"

namespace millrace {

// Trains a segment from the run's position, and returns the number of steps done.
using TrainSteps = std::function<int64_t(const RunPosition& start, const SegmentOptions& options,
                                         const Callback& callback)>;

class StepRunner {
 public:
  StepRunner(ActiveRun& active, RunControl& control, const Callback& callback,
             CallerState& caller_state, CallRelay& relay, Checkpointer& checkpointer,
             StepMonitor& monitor)
      : active_(active),
        control_(control),
        callback_(callback),
        caller_state_(caller_state),
        relay_(relay),
        checkpointer_(checkpointer),
        monitor_(monitor) {}

  // Whether the ranks wait while on_step runs.
  bool pauses() const { return control_.update || active_.backend().pauses(control_.pauses); }
  // These throw if the optimizer rejects the settings, or if the plan must own the update.
  void check_settings(const std::vector<OptimizerSettings>& groups) const;
  void check_custom_update() const;

  // Trains, reports each step and advances the run. With the caller's update, `train` must make one
  // step.
  void run_segment(const TrainSteps& train);
  // One update on a batch that is the same in every process. Returns its mean loss.
  double step(const StepInput& input);
  // The same on the only batch of a stream, which is read as in fit().
  double step_on(BatchStream& stream);
  // step() under rule bsp, in a session of its own, after which all state is as before. It
  // sends uncompressed tensors between stages, after one more step for TrialStep::loss_with_codec.
  TrialStep try_step(const StepInput& input);
  // The passes of a step. Returns its loss and, in process 0, its gradients.
  std::pair<double, StateDict> compute_gradients(const Batch& batch);
  // See Trainer::load_state().
  void load(const StateDict& values);

 private:
  // A session's only note is a codec's warning, which each new session would repeat.
  Handlers<const std::string&> warn_once();
  StepEvent run_unreported(const TrainSteps& train, const SegmentOptions& options);
  StepEvent run_step(const StepInput& input, bool keeps_gradients, UpdateObserver* observer);
  StepEvent run_streamed_step(BatchStream& stream, bool keeps_gradients);
  StepEvent run_loaded_step(StreamFeed& feed, const std::vector<OptimizerSettings>& groups,
                            bool keeps_gradients, UpdateObserver* observer);
  double single_step(const std::function<StepEvent(bool keeps_gradients)>& run);
  StepEvent with_update(const std::function<StepEvent()>& run);

  ActiveRun& active_;
  RunControl& control_;
  const Callback& callback_;
  CallerState& caller_state_;
  CallRelay& relay_;
  Checkpointer& checkpointer_;
  StepMonitor& monitor_;
  bool has_warned_ = false;
};

}  // namespace millrace
