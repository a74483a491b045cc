#include "millrace/runtime/train/loop/step_runner.h"

#include <exception>
#include <string>
#include <tuple>

#include "millrace/comm/world_collectives.h"
#include "millrace/model/convert/signature.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/runtime/train/batches/shared_epoch.h"
#include "millrace/runtime/train/between_processes.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {

void StepRunner::check_settings(const std::vector<OptimizerSettings>& groups) const {
  if (!groups.empty()) {
    make_optimizer(active_.config().train, {})->keep_state_for(groups);
  }
}

void StepRunner::check_custom_update() const {
  const auto refuse_if = [](bool condition, const std::string& what, const char* key) {
    if (condition) {
      throw RecoverableError(
          Error(ErrorCode::kUnsupported, what + " needs Millrace's own update; change this "
                                                "setting, or use a builtin optimizer without hooks")
              .at_key(key));
    }
  };
  const TrainConfig& train = active_.config().train;
  refuse_if(!active_.session().has_flush(), "schedule " + active_.run().plan.schedule,
            "parallel.schedule");
  refuse_if(active_.session().has_rule(), "rule " + active_.run().plan.rule, "parallel.rule");
  refuse_if(!active_.session().can_pause(), "dynamic load balancing", "parallel.deal");
  refuse_if(active_.run().plan.shard != Shard::kNothing && active_.run().plan.max_replicas() > 1,
            "ZeRO", "parallel.shard");
  refuse_if(train.lr_schedule != "constant", "lr_schedule", "train.lr_schedule");
  refuse_if(train.lr_scaling != "none", "lr_scaling", "train.lr_scaling");
  refuse_if(train.warmup_steps > 0, "warmup_steps", "train.warmup_steps");
}

void StepRunner::load(const StateDict& values) {
  if (active_.backend().load_state(values)) {
    checkpointer_.forget_last();
    caller_state_.seal_checkpoints();
  }
}

Handlers<const std::string&> StepRunner::warn_once() {
  return [this](const std::string& warning) {
    if (!std::exchange(has_warned_, true)) {
      callback_.on_note(warning);
    }
  };
}

// Runs a segment of one step. Outside process 0 the event has only the loss and `skipped`.
StepEvent StepRunner::run_unreported(const TrainSteps& train, const SegmentOptions& options) {
  StepEvent event;
  train(active_.position(), options,
        {.on_note = warn_once(),
         .on_step = [&event](const StepEvent& own) { event = own; },
         .on_stall = callback_.on_stall,
         .on_heartbeat = callback_.on_heartbeat});
  monitor_.throw_failure();
  std::tie(event.loss, event.skipped) =
      broadcast(active_.processes(), std::pair(event.loss, event.skipped), kPatienceS);
  return event;
}

StepEvent StepRunner::run_step(const StepInput& input, bool keeps_gradients,
                               UpdateObserver* observer) {
  if (!equal_everywhere(active_.world(), tensors_of(input.batch))) {
    throw RecoverableError(
        Error(ErrorCode::kInvalidArgument,
              "the processes were given different batches; pass the same global batch in every "
              "process, and Millrace divides it"));
  }
  BatchList batches({StepInput{input.batch}});
  StreamFeed feed(batches, active_.model());
  feed.load(1);
  return run_loaded_step(feed, input.groups, keeps_gradients, observer);
}

StepEvent StepRunner::run_streamed_step(BatchStream& stream, bool keeps_gradients) {
  for (bool begins = true; begins || relay_.proceeds(stream); begins = false) {
    SharedEpoch shared(stream, active_, SharedEpoch::Use::kTraining,
                       [this](const auto& groups) { check_settings(groups); });
    if (begins) {
      shared.begin(0, 0);
    }
    StreamFeed feed(shared, active_.model());
    std::optional<StepEvent> event;
    shared.read([&] {
      const int64_t batches = feed.load(2);
      if (batches > 1) {
        throw RecoverableError(
            Error(ErrorCode::kInvalidArgument, "the stream of a single step has several batches"));
      }
      if (batches == 1) {
        event = run_loaded_step(feed, feed.groups(0), keeps_gradients, nullptr);
      }
    });
    if (event) {
      return *event;
    }
  }
  throw RecoverableError(
      active_.in_any_process(callback_.should_stop())
          ? Error(ErrorCode::kInterrupted, "a process failed to supply its batch")
          : Error(ErrorCode::kInvalidArgument, "the step has no samples"));
}

StepEvent StepRunner::run_loaded_step(StreamFeed& feed,
                                      const std::vector<OptimizerSettings>& groups,
                                      bool keeps_gradients, UpdateObserver* observer) {
  StepOverrides overrides{control_.overrides.lr,
                          groups.empty() ? control_.overrides.groups : groups};
  if (active_.processes() != nullptr) {
    overrides =
        decode_overrides(broadcast(active_.processes(), encode_overrides(overrides), kPatienceS));
  }
  try {
    check_settings(overrides.groups);
  } catch (const Error& error) {
    throw RecoverableError(error);
  }
  const LrSchedule lr = active_.progress().lr_schedule();
  return run_unreported(
      [&](const RunPosition& start, const SegmentOptions& options, const Callback& callback) {
        return active_.backend().train(feed, start, 1, lr, options, callback, observer);
      },
      {.overrides = &overrides, .keeps_gradients = keeps_gradients});
}

// `run` computes the gradients for the caller's update.
StepEvent StepRunner::with_update(const std::function<StepEvent()>& run) {
  check_custom_update();
  const std::function<void()> restore_buffers = active_.session().state().back_up_buffers();
  const StepEvent event = run();
  if (event.skipped) {
    return event;
  }
  const StateDict gradients = active_.session().state().gradients();
  StateDict weights;
  std::exception_ptr failure;
  relay_.run_callbacks([&, update = control_.update] {
    try {
      weights = update(gradients, event.loss);
    } catch (...) {
      if (active_.world().first_cause()) {
        throw;
      }
      failure = std::current_exception();
    }
  });
  try {
    in_process_0(active_.world(), [&failure] {
      if (failure) {
        std::rethrow_exception(failure);
      }
    });
    load(weights);
  } catch (const RecoverableError&) {
    restore_buffers();
    throw;
  }
  return event;
}

double StepRunner::step(const StepInput& input) {
  return single_step(
      [&](bool keeps_gradients) { return run_step(input, keeps_gradients, nullptr); });
}

double StepRunner::step_on(BatchStream& stream) {
  return single_step(
      [&](bool keeps_gradients) { return run_streamed_step(stream, keeps_gradients); });
}

double StepRunner::single_step(const std::function<StepEvent(bool keeps_gradients)>& run) {
  caller_state_.discard_user_state();
  const StepEvent event = control_.update ? with_update([&] { return run(true); }) : run(false);
  active_.progress().count_single_step();
  relay_.run_callbacks([&] { monitor_.report_step(event); });
  monitor_.throw_failure();
  return event.loss;
}

std::pair<double, StateDict> StepRunner::compute_gradients(const Batch& batch) {
  check_custom_update();
  const double loss = run_step({batch}, true, nullptr).loss;
  return {loss, active_.session().state().gradients()};
}

void StepRunner::run_segment(const TrainSteps& train) {
  caller_state_.seal_checkpoints();
  if (control_.update) {
    const StepEvent event = with_update([&] {
      return run_unreported(train, {.overrides = &control_.overrides, .keeps_gradients = true});
    });
    active_.progress().advance(1);
    relay_.run_callbacks([&] {
      monitor_.report_step(event);
      checkpointer_.report_saved();
    });
    monitor_.throw_failure();
    return;
  }
  const RunPosition start = active_.position();
  const auto move_to_step = [&](int64_t step) {
    active_.progress().move_to(start);
    active_.progress().advance(step - start.step);
  };
  Callback callback = callback_;
  callback.on_note = warn_once();
  callback.on_step = [&](const StepEvent& event) {
    move_to_step(event.step);
    const ScopedValue allowed(control_.allows_calls, !active_.is_computing());
    monitor_.report_step(event);
    checkpointer_.report_saved();
  };
  callback.stop_requested = [&] {
    return callback_.should_stop() || control_.stops_early || monitor_.has_diverged() ||
           (monitor_.reported_step() > start.step && checkpointer_.save_time_has_come());
  };
  const SegmentOptions options{.overrides = &control_.overrides, .pauses = control_.pauses};
  move_to_step(start.step + train(start, options, callback));
  relay_.finish_callbacks();
  monitor_.throw_failure();
}

}  // namespace millrace
