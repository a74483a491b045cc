#include "millrace/runtime/train/loop/training_loop.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/counted.h"
#include "millrace/base/text.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/batches/shared_epoch.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {
namespace {

// The segment of a stream of unknown length ends with the stream.
constexpr int64_t kStreamSegmentSteps = int64_t{1} << 40;

enum class StopUrgency { kNone, kStop, kInterrupt };  // ascending

}  // namespace

TrainingLoop::TrainingLoop(ResolvedRun run, World* world, const Callback& callback,
                           RecoveryHooks hooks, RunControl* control)
    : callback_(callback),
      control_(control == nullptr ? default_control_ : *control),
      active_(std::move(run), world, control_),
      recovery_(active_, caller_state_, checkpointer_, monitor_, std::move(hooks)) {}

std::vector<std::string> TrainingLoop::resume(const ResumePoint& point) {
  std::vector<std::string> notes = checkpointer_.resume(point);
  monitor_.continue_here(/*lost_samples=*/0);
  return notes;
}

void TrainingLoop::replace_run(const std::function<ResolvedRun()>& prepare) {
  active_.replace(prepare);
  replanner_.cancel();
  monitor_.begin_model();
  checkpointer_.forget_last();
  control_.overrides = {};
}

TrainResult TrainingLoop::fit(const std::string& run_dir, const EpochStreams* streams) {
  MILLRACE_CHECK(active_.streamed() == (streams != nullptr));
  fit_begin_step_ = active_.step();
  const int64_t first_samples = monitor_.samples();
  stopped_ = interrupted_ = false;
  caller_state_.discard_user_state();
  evaluated_at_ = -1;
  replanner_.start();
  const auto reading = caller_state_.follow(streams != nullptr ? begin_streams(*streams) : nullptr);
  std::optional<EpochStreams> in_total;
  if (streams != nullptr) {
    streams = &in_total.emplace(
        EpochStreams{streams->train, streams->test, progress_.target().last_epoch(), true});
    recovery_.begin_streams(run_dir, !progress_.is_finished(streams));
  }
  checkpointer_.restart_timer();
  const double start_s = monotonic_s();
  TrainResult result;
  for (bool finished = false; !finished;) {
    try {
      run_epochs(run_dir, streams, result);
      finished = true;
    } catch (const RecoverableError&) {
      checkpointer_.save_after_failure(run_dir);
      throw;
    } catch (const Error& error) {
      if (!recovery_.can_recover_from(error)) {
        throw;
      }
      recovery_.recover(error, [this](const RecoveryEvent& event) { after_recovery(event); });
    }
  }
  if (recovery_.bytes_sent() > 0) {
    callback_.on_detail(fmt::format("replication sent {} between processes",
                                    format_bytes(static_cast<double>(recovery_.bytes_sent()))));
  }
  for (const std::string& note : active_.backend().notes()) {
    callback_.on_detail(note);
  }
  result.done.run_dir = run_dir;
  result.done.steps = active_.step() - fit_begin_step_;
  result.done.samples = monitor_.samples() - first_samples;
  result.done.train_s = (monotonic_s() - start_s) / monitor_.time_scale();
  result.done.interrupted = interrupted_;
  return result;
}

// Returns the stream to train on, or null if no epoch is left.
BatchStream* TrainingLoop::begin_streams(const EpochStreams& streams) {
  const RunPosition& position = active_.position();
  const int64_t last = progress_.target().last_epoch_of(streams, position);
  if (position.epoch >= last) {
    callback_.on_note(fmt::format(
        "nothing to train: this call ends with epoch {}, and the run has already finished {}", last,
        position.epoch));
    progress_.target().begin(streams, position);
    return nullptr;
  }
  in_process_0(active_.world(), [&] { caller_state_.check_stream(streams.train); });
  if (progress_.target().begin(streams, position)) {
    callback_.on_note(
        fmt::format("the stopped run continues to {} in total", counted(last, "epoch")));
  }
  return &streams.train;
}

void TrainingLoop::run_epochs(const std::string& run_dir, const EpochStreams* streams,
                              TrainResult& result) {
  recovery_.replicate(true);
  relay_.finish_callbacks();
  stopped_ = active_.in_any_process(control_.stops_early);
  while (!stopped_ && !progress_.is_finished(streams)) {
    const int64_t epoch = active_.position().epoch;
    if (streams != nullptr) {
      train_stream_epoch(streams->train, run_dir);
    } else {
      train_source_segment();
      recovery_.replicate(false);
    }
    save_and_evaluate(run_dir, streams, active_.position().epoch > epoch, result);
    if (!progress_.is_finished(streams) && !agree_to_stop() && streams != nullptr) {
      recovery_.replicate(false);  // with what the epoch's callbacks have done
    }
  }
  checkpointer_.save_unless_saved(run_dir);
  if (streams == nullptr || active_.position().epoch <= progress_.target().last_epoch()) {
    evaluate_test_set(streams, result);
  }
  result.measured = active_.backend().trace();
  if (progress_.is_finished(streams)) {
    progress_.target().finish(active_.position());
  }
}

void TrainingLoop::save_and_evaluate(const std::string& run_dir, const EpochStreams* streams,
                                     bool ends_epoch, TrainResult& result) {
  const bool is_finished = progress_.is_finished(streams);
  const bool saves = progress_.is_due(active_.config().train.checkpoint_every_epochs) ||
                     checkpointer_.is_due() || is_finished;
  const auto save = [&] {
    if (stopped_ || is_finished) {
      checkpointer_.save_unless_saved(run_dir);
    } else {
      checkpointer_.start_save(run_dir);
    }
  };
  // Saving comes first, so that an evaluation that fails loses no training. But a restart from that
  // checkpoint would skip the evaluation, which a caller's schedulers and callbacks may follow.
  const bool saves_last = streams != nullptr && active_.config().parallel.max_restarts > 0;
  if (saves && !saves_last) {
    save();
  }
  if (progress_.is_due(active_.config().train.eval_every_epochs) || is_finished) {
    evaluate_test_set(streams, result);
  }
  if (ends_epoch) {
    relay_.run_callbacks([this] { control_.on_epoch(active_.position().epoch, active_.step()); });
  }
  if (saves && (saves_last || !checkpointer_.has_last())) {  // a callback may have loaded weights
    save();
  }
}

void TrainingLoop::after_recovery(const RecoveryEvent& event) {
  evaluated_at_ = -1;
  stopped_ = interrupted_ = false;
  if (active_.streamed()) {
    control_.stops_early = false;  // the callback that asked for it has gone back too
  }
  replanner_.start();
  relay_.run_callbacks([&] { callback_.on_recovery(event); });
  caller_state_.discard_user_state();
  callback_.on_replan(run().plan);
  callback_.on_note("the plan is now " + describe(run().plan));
}

void TrainingLoop::evaluate_test_set(const EpochStreams* streams, TrainResult& result) {
  const bool has_test =
      streams != nullptr ? streams->test != nullptr : run().data().test != nullptr;
  if (stopped_ || evaluated_at_ == active_.step() || !has_test) {
    return;
  }
  evaluated_at_ = active_.step();
  result.evaluation = streams != nullptr ? evaluator_.evaluate(*streams->test)
                                         : evaluator_.evaluate(*run().data().test);
  if (result.evaluation) {
    result.done.accuracy = result.evaluation->accuracy;
    result.done.rmse = result.evaluation->rmse;
  } else {
    stopped_ = interrupted_ = true;
  }
}

bool TrainingLoop::agree_to_stop() {
  if (!stopped_) {
    const StopUrgency own = callback_.should_stop() ? StopUrgency::kInterrupt
                            : control_.stops_early  ? StopUrgency::kStop
                                                    : StopUrgency::kNone;
    const StopUrgency agreed = all_reduce_max(active_.world(), own, kPatienceS);
    stopped_ = agreed != StopUrgency::kNone;
    interrupted_ = agreed == StopUrgency::kInterrupt;
  }
  return stopped_;
}

// Trains as far as one feed goes, or to the end of the run or the next evaluation, checkpoint,
// snapshot or replanning, and drains.
void TrainingLoop::train_source_segment() {
  const TrainConfig& config = active_.config().train;
  const RunPosition& position = active_.position();
  int64_t steps = std::min(active_.source().max_steps(position.step),
                           progress_.expected_steps() - position.step);
  for (const int64_t interval : {config.eval_every_epochs, config.checkpoint_every_epochs}) {
    if (interval > 0) {
      // At most `steps`, so that the product cannot overflow.
      const int64_t epochs = std::min(interval - position.epoch % interval, steps);
      steps = std::min(steps, epochs * position.steps_per_epoch - position.step_in_epoch);
    }
  }
  steps = limit_segment(steps);
  run_segment(
      [&](const RunPosition& start, const SegmentOptions& options, const Callback& callback) {
        session().set_options(options);
        return session().train(active_.source(), start.step, steps, callback);
      });
}

// Trains until the stream pauses or ends, or the run does. Returns whether a batch is left.
bool TrainingLoop::train_until_pause(BatchStream& stream, const std::string& run_dir, bool begins) {
  SharedEpoch shared(stream, active_, SharedEpoch::Use::kTraining,
                     [this](const auto& groups) { runner_.check_settings(groups); });
  const RunPosition& position = active_.position();
  if (begins) {
    shared.begin(position.epoch, position.step_in_epoch);
  }
  const int64_t length = shared.length();
  progress_.set_stream_length(length);
  const int64_t max_steps =
      active_.config().train.max_steps.value_or(std::numeric_limits<int64_t>::max());
  StreamFeed feed(shared, active_.model());
  bool has_more = feed.load(1) > 0;
  shared.read([&] {
    while (has_more && !agree_to_stop() && !progress_.reached_last_step()) {
      const int64_t left = length > position.step_in_epoch
                               ? length - position.step_in_epoch
                               : in_whole_rounds(run().plan, kStreamSegmentSteps);
      const int64_t steps = limit_segment(std::min(left, max_steps - position.step));
      run_segment(
          [&](const RunPosition& start, const SegmentOptions& options, const Callback& callback) {
            return active_.backend().train(feed, start, steps, progress_.lr_schedule(), options,
                                           callback, nullptr);
          });
      has_more = feed.load(1) > 0;
      if (has_more && checkpointer_.is_due()) {
        checkpointer_.start_save(run_dir);
      }
      if (has_more) {
        recovery_.replicate(false);
      }
    }
  });
  return has_more;
}

// Trains to the end of the epoch, or until the run ends or is stopped.
void TrainingLoop::train_stream_epoch(BatchStream& stream, const std::string& run_dir) {
  bool has_more = train_until_pause(stream, run_dir, true);
  while (!has_more && !agree_to_stop() && !progress_.reached_last_step() &&
         relay_.proceeds(stream)) {
    if (active_.step() > fit_begin_step_ && checkpointer_.is_due()) {
      checkpointer_.start_save(run_dir);
    }
    recovery_.replicate(false);
    has_more = train_until_pause(stream, run_dir, false);
  }
  const int64_t length = active_.position().steps_per_epoch;
  // A stream may end early because the run does.
  if (agree_to_stop() || has_more ||
      (progress_.reached_last_step() && active_.position().step_in_epoch != length)) {
    return;
  }
  if (active_.position().step_in_epoch == 0) {
    throw RecoverableError(Error(
        ErrorCode::kInvalidArgument,
        fmt::format("the training data has no batch in epoch {}", active_.position().epoch + 1)));
  }
  caller_state_.seal_checkpoints();
  progress_.end_stream_epoch();
}

// Shortens a segment to end at the next checkpoint, snapshot, replanning or update by the caller.
int64_t TrainingLoop::limit_segment(int64_t steps) const {
  if (control_.update) {
    return 1;
  }
  if (const int64_t interval = active_.config().train.checkpoint_every_steps; interval > 0) {
    steps = std::min(steps, interval - active_.step() % interval);
  }
  return replanner_.limit_segment(recovery_.limit_segment(steps));
}

void TrainingLoop::run_segment(const TrainSteps& train) {
  monitor_.begin_segment();
  runner_.run_segment(train);
  monitor_.end_segment();
  if (!agree_to_stop() && !progress_.reached_last_step() && replanner_.replan_if_due()) {
    monitor_.begin_plan();
  }
}

}  // namespace millrace
