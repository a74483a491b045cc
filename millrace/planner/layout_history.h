// LayoutHistory: the measured steps of the layouts that a run has had. It decides whether the run
// takes another plan, for a Trainer and for a script's calls alike.
#pragma once

#include <cstddef>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/core/plan.h"

namespace millrace {

// The steps that a run of unknown length is expected to go on, however young its layout is.
inline constexpr int kLeastHorizonSteps = 30;

struct PlanChange {
  Plan plan;
  double step_s = 0;  // predicted, with the corrections from the present plan's steps
  double cost_s = 0;  // of moving the weights, and of loading the plan
};

class LayoutHistory {
 public:
  void note(const Plan& plan, double measured_s);
  std::optional<double> measured_s(const Plan& plan) const;
  // Returns the earlier plans whose steps were shorter than those of `present`.
  std::vector<Plan> faster_than(const Plan& present) const;

  // Returns the index of the change that saves the most within so many steps, if any repays its
  // cost. Of a layout that has not run, only the gain beyond the error of `present_s` counts, which
  // is the present plan's prediction.
  std::optional<std::size_t> best_change(const Plan& present, double present_s,
                                         const std::vector<PlanChange>& changes,
                                         double horizon_steps) const;

 private:
  std::vector<std::pair<Plan, double>> layouts_;
};

}  // namespace millrace
