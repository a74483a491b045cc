#include "millrace/runtime/train/loop/step_monitor.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <string>
#include <utility>

#include "millrace/runtime/stage/recorder.h"
#include "millrace/runtime/train/between_processes.h"

namespace millrace {

StepMonitor::StepMonitor(ActiveRun& active, const Callback& callback)
    : active_(active),
      callback_(callback),
      time_scale_(active.run().emulation ? active.run().emulation->time_scale : 1) {}

void StepMonitor::begin_plan() {
  plan_step_ = active_.step();
  reported_first_steps_ = false;
}

void StepMonitor::continue_here(int64_t lost_samples) {
  reported_step_ = active_.step();
  samples_ -= lost_samples;
  begin_plan();
}

void StepMonitor::end_segment() {
  if (!reported_first_steps_ && active_.step() - plan_step_ >= Recorder::kFirstSteps) {
    report_first_steps(active_.backend().recent_steps(/*of_all_processes=*/true));
  }
}

void StepMonitor::report_step(StepEvent event) {
  reported_step_ = event.step;
  samples_ += event.samples;
  speed_.add(event.samples);
  event.total_steps = active_.progress().expected_steps();
  event.samples_per_s = speed_.samples_per_s();
  const double samples_left =
      static_cast<double>(std::max<int64_t>(0, event.total_steps - event.step)) *
      static_cast<double>(active_.config().train.batch);
  // In real seconds, also under emulation.
  event.time_left_s =
      event.samples_per_s > 0 ? samples_left / event.samples_per_s * time_scale_ : 0;
  callback_.on_step(event);
  check_finite(event);
  if (!reported_first_steps_ && !active_.world().spans_processes()) {
    report_first_steps(active_.backend().recent_steps(/*of_all_processes=*/false));
  }
}

void StepMonitor::check_finite(const StepEvent& event) {
  const bool finite =
      std::isfinite(event.loss_sum) && std::isfinite(event.gradient_norm.value_or(0));
  const bool ranks_stop = active_.backend().recovers() &&
                          active_.config().train.on_nonfinite == "stop" && !event.loss_scale;
  // An overflow is ordinary while the loss scale can still fall.
  if ((event.skipped || !finite) && !ranks_stop &&
      event.loss_scale.value_or(0) <= LossScale::kLeast) {
    const std::string what = std::isfinite(event.loss_sum)
                                 ? fmt::format("the gradient is not finite at step {}", event.step)
                                 : fmt::format("the loss is {} at step {}", event.loss, event.step);
    if (active_.config().train.on_nonfinite == "stop") {
      divergence_ =
          Error(ErrorCode::kDiverged,
                what +
                    ": training has diverged. Earlier checkpoints are intact; try a smaller "
                    "lr, clip_norm, or on_nonfinite = \"skip\"");
      if (!active_.backend().recovers()) {
        throw Error(*divergence_);
      }
    } else if (!std::exchange(reported_divergence_, true)) {
      callback_.on_note(what + (event.skipped ? ": this update and later such ones are skipped"
                                              : ": training has diverged; try a smaller lr"));
    }
  }
}

// Under fp16 the ranks skip a step that is not finite, and check_finite() decides
// whether that is divergence.
void StepMonitor::throw_failure() {
  if (const std::optional<Error> failure = active_.backend().take_failure()) {
    throw RecoverableError(*failure);
  }
  if (active_.config().train.scales_loss()) {
    in_process_0(active_.world(), [this] {
      if (const std::optional<Error> error = std::exchange(divergence_, std::nullopt)) {
        throw Error(*error);
      }
    });
  }
}

void StepMonitor::report_first_steps(const std::optional<Trace>& measured) {
  reported_first_steps_ = measured.has_value();
  if (measured) {
    callback_.on_first_steps(*measured, plan_step_ + Recorder::kWarmSteps + 1,
                             plan_step_ + Recorder::kFirstSteps);
  }
}

}  // namespace millrace
