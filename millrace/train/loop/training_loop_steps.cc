// How a TrainingLoop runs steps: alone or in a segment, with its own update or the caller's.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>

#include "millrace/model/graph/signature.h"
#include "millrace/train/between_processes.h"
#include "millrace/train/loop/training_loop.h"
#include "millrace/train/state/load_state.h"

namespace millrace {

void TrainingLoop::check_settings(const std::vector<OptimizerSettings>& groups) const {
  if (!groups.empty()) {
    make_optimizer(run_.config.train, {})->keep_state_for(groups);
  }
}

void TrainingLoop::check_custom_update() const {
  const auto refuse_if = [](bool condition, const std::string& what, const char* key) {
    if (condition) {
      throw RecoverableError(
          Error(ErrorCode::kUnsupported, what + " needs Millrace's own update; change this "
                                                "setting, or use a builtin optimizer without hooks")
              .at_key(key));
    }
  };
  const TrainConfig& train = run_.config.train;
  refuse_if(!session_->has_flush(), "schedule " + run_.plan.schedule, "parallel.schedule");
  refuse_if(session_->has_rule(), "rule " + run_.plan.rule, "parallel.rule");
  refuse_if(!can_pause_, "dynamic load balancing", "parallel.deal");
  refuse_if(run_.plan.shard != Shard::kNothing && run_.plan.max_replicas() > 1, "ZeRO",
            "parallel.shard");
  refuse_if(train.lr_schedule != "constant", "lr_schedule", "train.lr_schedule");
  refuse_if(train.lr_scaling != "none", "lr_scaling", "train.lr_scaling");
  refuse_if(train.warmup_steps > 0, "warmup_steps", "train.warmup_steps");
}

void TrainingLoop::load(const StateDict& values) {
  if (control_.has_external_model() ||
      load_state(*session_, run_.model(), run_.config.train, values)) {
    saved_at_.reset();
    seal_checkpoints();
  }
}

// Collective. Under fp16 the ranks skip a step that is not finite, and report_step() decides
// whether that is divergence.
void TrainingLoop::throw_failure() {
  if (const std::optional<Error> failure = session_->take_failure()) {
    throw RecoverableError(*failure);
  }
  if (run_.config.train.scales_loss()) {
    in_process_0(session_->world(), [this] {
      if (const std::optional<Error> error = std::exchange(divergence_, std::nullopt)) {
        throw Error(*error);
      }
    });
  }
}

// Runs a segment of one step. Outside process 0 the event has only the loss and `skipped`.
StepEvent TrainingLoop::run_unreported(const TrainSteps& train, const SegmentOptions& options) {
  StepEvent event;
  session_->set_options(options);
  train(position_, {.on_step = [&event](const StepEvent& own) { event = own; },
                    .on_stall = callback_.on_stall,
                    .on_heartbeat = callback_.on_heartbeat});
  session_->set_options({});
  throw_failure();
  if (world_ != nullptr) {
    const std::string text =
        world_->broadcast(fmt::format("{:a} {}", event.loss, event.skipped), kPatienceS);
    event.loss = std::strtod(text.c_str(), nullptr);
    event.skipped = text.ends_with("true");
  }
  return event;
}

StepEvent TrainingLoop::run_step(const StepInput& input, bool keeps_gradients,
                                 UpdateObserver* observer) {
  StepOverrides overrides{control_.overrides.lr,
                          input.groups.empty() ? control_.overrides.groups : input.groups};
  if (world_ != nullptr) {
    if (!equal_everywhere(*world_, tensors_of(input.batch))) {
      throw RecoverableError(
          Error(ErrorCode::kInvalidArgument,
                "the processes were given different batches; pass the same global batch in every "
                "process, and Millrace divides it"));
    }
    overrides = decode_overrides(world_->broadcast(encode_overrides(overrides), kPatienceS));
  }
  try {
    check_settings(overrides.groups);
  } catch (const Error& error) {
    throw RecoverableError(error);
  }
  const LrSchedule lr = lr_schedule();
  BatchList batches({StepInput{input.batch}});
  StreamFeed feed(batches, model());
  feed.load(1);
  return run_unreported(
      [&](const RunPosition& start, const Callback& callback) {
        return session_->train(feed, start, 1, lr, callback, observer);
      },
      {.overrides = &overrides, .keeps_gradients = keeps_gradients});
}

// `run` computes the gradients for the caller's update.
StepEvent TrainingLoop::with_update(const std::function<StepEvent()>& run) {
  check_custom_update();
  const std::function<void()> restore_buffers = session_->back_up_buffers();
  const StepEvent event = run();
  if (event.skipped) {
    return event;
  }
  const StateDict gradients = session_->gradients();
  StateDict weights;
  std::exception_ptr failure;
  run_callbacks([&, update = control_.update] {
    try {
      weights = update(gradients, event.loss);
    } catch (...) {
      if (session_->world().first_cause()) {
        throw;
      }
      failure = std::current_exception();
    }
  });
  try {
    in_process_0(session_->world(), [&failure] {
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

double TrainingLoop::step(const StepInput& input) {
  user_state_ = {};
  const StepEvent event = control_.has_external_model() ? run_external_step()
                          : control_.update
                              ? with_update([&] { return run_step(input, true, nullptr); })
                              : run_step(input, false, nullptr);
  if (streamed()) {
    ++position_.step;  // the batch is no part of an epoch
  } else {
    advance(1);
  }
  run_callbacks([&] { report_step(event); });
  throw_failure();
  return event.loss;
}

std::pair<double, StateDict> TrainingLoop::compute_gradients(const Batch& batch) {
  check_custom_update();
  const double loss = run_step({batch}, true, nullptr).loss;
  return {loss, session_->gradients()};
}

void TrainingLoop::run_segment(const TrainSteps& train) {
  seal_checkpoints();
  if (control_.update || control_.has_external_model()) {
    const StepEvent event = control_.has_external_model() ? run_external_step() : with_update([&] {
      return run_unreported(train, {.overrides = &control_.overrides, .keeps_gradients = true});
    });
    advance(1);
    run_callbacks([&] { report_step(event); });
    throw_failure();
    end_segment();
    return;
  }
  const RunPosition start = position_;
  const auto move_to_step = [&](int64_t step) {
    position_ = start;
    advance(step - start.step);
  };
  Callback callback = callback_;
  callback.on_step = [&](const StepEvent& event) {
    move_to_step(event.step);
    const ScopedValue allowed(control_.allows_calls, !session_->is_computing());
    report_step(event);
  };
  callback.stop_requested = [&] {
    return callback_.should_stop() || control_.stops_early || divergence_ ||
           (reported_step_ > start.step && save_time_has_come());
  };
  session_->set_options({.overrides = &control_.overrides, .pauses = control_.pauses});
  move_to_step(start.step + train(start, callback));
  finish_callbacks();
  throw_failure();
  end_segment();
}

void TrainingLoop::report_step(StepEvent event) {
  reported_step_ = event.step;
  samples_ += event.samples;
  speed_.add(event.samples);
  event.total_steps = total_steps_;
  event.samples_per_s = speed_.samples_per_s();
  const double samples_left = static_cast<double>(std::max<int64_t>(0, total_steps_ - event.step)) *
                              static_cast<double>(run_.config.train.batch);
  // In real seconds, also under emulation.
  event.time_left_s =
      event.samples_per_s > 0 ? samples_left / event.samples_per_s * time_scale_ : 0;
  callback_.on_step(event);
  const bool finite =
      std::isfinite(event.loss_sum) && std::isfinite(event.gradient_norm.value_or(0));
  const bool ranks_stop =
      session_->recovers() && run_.config.train.on_nonfinite == "stop" && !event.loss_scale;
  // An overflow is ordinary while the loss scale can still fall.
  if ((event.skipped || !finite) && !ranks_stop &&
      event.loss_scale.value_or(0) <= LossScale::kLeast) {
    const std::string what = std::isfinite(event.loss_sum)
                                 ? fmt::format("the gradient is not finite at step {}", event.step)
                                 : fmt::format("the loss is {} at step {}", event.loss, event.step);
    if (run_.config.train.on_nonfinite == "stop") {
      divergence_ =
          Error(ErrorCode::kDiverged,
                what +
                    ": training has diverged. Earlier checkpoints are intact; try a smaller "
                    "lr, clip_norm, or on_nonfinite = \"skip\"");
      if (!session_->recovers()) {
        throw Error(*divergence_);
      }
    } else if (!std::exchange(reported_divergence_, true)) {
      callback_.on_note(what + (event.skipped ? ": this update and later such ones are skipped"
                                              : ": training has diverged; try a smaller lr"));
    }
  }
  if (!reported_first_steps_ && !session_->world().spans_processes()) {
    report_first_steps(session_->recent_steps());
  }
}

}  // namespace millrace
