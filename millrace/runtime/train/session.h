// Session: trains a model that is spread over the ranks of a world, segment by segment. Each
// process of the world has a session of the same setup, whose calls are made in the same order
// everywhere; each runs its own ranks. Data, state, evaluation and traces have their own objects.
//
// Used from one thread; the ranks run on threads of their own inside the calls and are joined
// before a call returns.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <utility>

#include "millrace/core/events.h"
#include "millrace/data/dataset.h"
#include "millrace/data/order.h"
#include "millrace/runtime/train/session/data_mode.h"
#include "millrace/runtime/train/session/evaluator.h"
#include "millrace/runtime/train/session/local_ranks.h"
#include "millrace/runtime/train/session/replica_states.h"
#include "millrace/runtime/train/session/setup.h"
#include "millrace/runtime/train/session/tracer.h"
#include "millrace/runtime/train/session_state.h"
#include "millrace/runtime/worker/feed/batch_source.h"
#include "millrace/runtime/worker/feed/stream_feed.h"

namespace millrace {

// How Session::train() runs. Equal in all processes.
struct SegmentOptions {
  // Read when the segment begins, and in process 0 after each pause. May be null.
  const StepOverrides* overrides = nullptr;
  bool pauses = false;           // the ranks wait while on_step runs, if Session::can_pause()
  bool keeps_gradients = false;  // see TrainSegment
};

// Where a segment begins in its run.
struct RunPosition {
  int64_t step = 0;  // updates done
  int64_t epoch = 0;
  int64_t step_in_epoch = 0;
  int64_t steps_per_epoch = 0;  // 0: unknown
};

class Session {
 public:
  explicit Session(const SessionSetup& setup);
  ~Session();

  World& world() const { return ranks_.world(); }
  const LocalRanks& ranks() const { return ranks_; }
  DataMode& data_mode() { return *data_mode_; }
  SessionState& state() { return state_; }
  ReplicaStates& replicas() { return replicas_; }
  Evaluator& evaluator() { return evaluator_; }
  Tracer& tracer() { return tracer_; }

  // Trains the run's steps [first_step, first_step + num_steps), at most source.max_steps(), and
  // drains. Returns the steps done, the same in all processes: fewer when a stop was requested in
  // one of them, then a multiple of the replicas' rounds. Steps are told in the leading process
  // only. Throws the first cause when a rank fails; the session is unusable afterwards.
  int64_t train(const BatchSource& source, int64_t first_step, int64_t num_steps,
                const Callback& callback, UpdateObserver* observer = nullptr);
  // The same for steps of one epoch of independent samples, in a given order.
  int64_t train(const Dataset& dataset, const SampleOrder& order, int64_t epoch, int64_t first_step,
                int64_t num_steps, const Callback& callback, UpdateObserver* observer = nullptr);

  // The same for the next steps of a stream, at most `num_steps`. Advances the feed past them.
  int64_t train(StreamFeed& feed, const RunPosition& position, int64_t num_steps,
                const LrSchedule& lr, const Callback& callback, UpdateObserver* observer = nullptr);
  // Collective, between segments: streams now train this model, which must outlive its use. Throws
  // RecoverableError unless its stages have the parameters and buffers of the setup's model.
  void use_model(const Model& model);
  void set_options(const SegmentOptions& options) { options_ = options; }
  // Whether every step is complete before the next begins: with a flush, and without a parameter
  // server, an asynchronous rule or dynamic load balancing.
  bool can_pause() const;
  // From a hook of train(): whether the ranks may be computing.
  bool is_computing() const;
  // From on_step, during a pause: ends the segment with this step, in all processes. The session
  // is then between segments.
  void end_paused_segment();

  // Whether a failed pass or a non-finite loss or gradient leaves the session usable. train() then
  // returns early, and evaluation and prediction throw RecoverableError. Never on emulated
  // devices, or if the data mode cannot.
  bool recovers() const { return ranks_.recovers(); }
  // Why the last train() returned early; the same in all processes.
  std::optional<Error> take_failure() { return std::exchange(failure_, std::nullopt); }
  bool has_flush() const { return ranks_.schedule().flush; }
  bool has_rule() const { return setup_.has_rule(); }

  // Of the next step, under fp16; the same in all processes.
  const LossScale& loss_scale() const { return loss_scale_; }
  void set_loss_scale(const LossScale& scale) { loss_scale_ = scale; }
  // Into how many parts a step's batch is cut.
  int64_t num_parts() const { return ranks_.schedule().num_microbatches; }
  // Whether a stream's microbatches get balanced_sizes().
  bool balances_rows() const;

 private:
  class RunningSegment;
  int64_t run_segment(const TrainSegment& segment, StepBoard& board);
  int64_t train_steps(const Feed& feed, StreamFeed* stream, const RunPosition& position,
                      int64_t num_steps, const LrSchedule& lr, const Callback& callback,
                      UpdateObserver* observer);
  bool is_atomic(int64_t num_steps) const;
  void share_loss_scale();
  void report_stalls(const Callback& callback);

  LocalRanks ranks_;
  const SessionSetup& setup_ = ranks_.setup();
  SessionState state_{ranks_};
  Evaluator evaluator_{ranks_, state_};
  Tracer tracer_{ranks_};
  std::unique_ptr<DataMode> data_mode_;
  ReplicaStates replicas_;
  const Model* trained_ = setup_.model;
  LossScale loss_scale_{.scale = setup_.train.loss_scale};
  double waits_told_s_ = 0;
  SegmentOptions options_;
  RunningSegment* running_ = nullptr;  // during train()
  std::optional<Error> failure_;
};

}  // namespace millrace
