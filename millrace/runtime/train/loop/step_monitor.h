// StepMonitor: reports finished steps with their speed, notices divergence, and reports the
// measured times of each plan's first steps.
#pragma once

#include <cstdint>
#include <optional>

#include "millrace/core/trace.h"
#include "millrace/runtime/train/loop/active_run.h"
#include "millrace/runtime/train/loop/speedometer.h"

namespace millrace {

class StepMonitor {
 public:
  StepMonitor(ActiveRun& active, const Callback& callback);

  // The run has a new plan from the current step on.
  void begin_plan();
  // The same for a new model, whose first steps are reported only if none have been.
  void begin_model() { plan_step_ = active_.step(); }
  // The run has resumed or recovered at the current step, and given up so many samples.
  void continue_here(int64_t lost_samples);
  void begin_segment() { speed_.restart(); }
  // Collective.
  void end_segment();

  // In process 0. Adds the speed and the time left. Throws a divergence at once unless the session
  // recovers.
  void report_step(StepEvent event);
  bool has_diverged() const { return divergence_.has_value(); }
  // Collective. Throws the last segment's failure or divergence as a RecoverableError.
  void throw_failure();

  // These two count in process 0 only.
  int64_t reported_step() const { return reported_step_; }
  int64_t samples() const { return samples_; }
  // Real seconds per emulated second; 1 without emulation.
  double time_scale() const { return time_scale_; }

 private:
  void check_finite(const StepEvent& event);
  void report_first_steps(const std::optional<Trace>& measured);

  ActiveRun& active_;
  const Callback& callback_;
  double time_scale_;
  Speedometer speed_{time_scale_};
  int64_t samples_ = 0;
  int64_t reported_step_ = 0;
  int64_t plan_step_ = 0;            // at which the current plan began
  std::optional<Error> divergence_;  // until throw_failure()
  bool reported_divergence_ = false;
  bool reported_first_steps_ = false;
};

}  // namespace millrace
