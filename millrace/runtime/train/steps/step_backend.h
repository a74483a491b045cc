// StepBackend: owns the weights of a run and computes with them. The training loop reaches a model
// only through it. SessionSteps runs Millrace's workers, and CallerSteps calls an ExternalModel.
//
// Used from the thread that calls the trainer. Calls that move tensors are collective.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "millrace/runtime/train/state/checkpointing.h"

namespace millrace {

class StepBackend {
 public:
  using Stop = std::function<bool()>;

  virtual ~StepBackend() = default;

  virtual World& world() const = 0;
  // Whether the backend stays usable after a failed step.
  virtual bool recovers() const = 0;
  // Whether training waits while on_step runs, given SegmentOptions::pauses.
  virtual bool pauses(bool requested) const = 0;

  // Trains on up to `num_steps` steps of the feed, calls on_step for each, and advances the feed.
  // Returns the steps done.
  virtual int64_t train(StreamFeed& feed, const RunPosition& start, int64_t num_steps,
                        const LrSchedule& lr, const SegmentOptions& options,
                        const Callback& callback, UpdateObserver* observer) = 0;
  // These two are as in Evaluator.
  virtual LossSums evaluate(StepSource& microbatches, const Stop& stop_requested) = 0;
  virtual std::vector<Tensors> predict(BatchStream& inputs, const Stop& stop_requested) = 0;

  // This process's share of the state; see SessionState::pieces().
  virtual std::vector<StatePiece> read_state(bool divides) const = 0;
  // See Trainer::load_state(). Returns whether the state may have changed.
  virtual bool load_state(const StateDict& values) = 0;

  // The defaults below suit a backend that has no workers.

  // Loads the checkpoint's tensors. Returns notes for the user.
  virtual std::vector<std::string> resume(const ResumePoint& /*point*/) { return {}; }
  // These three are as in ReplicaStates and Session.
  virtual ReplicaState replica_state() const { return {}; }
  virtual void end_paused_segment() {}
  virtual std::optional<Error> take_failure() { return std::nullopt; }
  // The times of all steps, and of the recent ones; see Tracer.
  virtual Trace trace() const { return {}; }
  virtual std::optional<Trace> recent_steps(bool /*of_all_processes*/) const { return {}; }
  // Lines for the user about the training so far.
  virtual std::vector<std::string> notes() const { return {}; }
};

}  // namespace millrace
