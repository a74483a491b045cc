// What a run measured of its stages, offered to a predictor: AccEPT's refinement by the training
// itself (see latency_model.h), in which no layer is measured on its own. For `millrace
// profile --predict MODEL --observe-run DIR`; a run's own stage times serve as well.
#pragma once

#include <string>
#include <vector>

#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "millrace/core/trace.h"
#include "millrace/methods/accept/device_fit.h"

namespace millrace {

// Computing of one stage for one microbatch, without waiting; 0: not measured.
struct ObservedStage {
  std::vector<std::string> layers;
  double forward_s = 0;
  double backward_s = 0;         // both halves at once
  double input_gradient_s = 0;   // the halves, where they were apart
  double weight_gradient_s = 0;  // (as above)
};

// Medians over the microbatches that the trace recorded, one a stage, in the plan's order; what a
// backward computes once more of the forward is taken off by the stage's own forward. Needs
// `plan.split_parts` of 1: a part of a layer is no layer.
std::vector<ObservedStage> measured_stages(const Plan& plan, const Trace& measured);

// Observes each of these times as the sum of its layers' times in `predicted`, whose microbatch has
// to be the run's. Returns how many. Throws Error(kInvalidArgument) for a layer that the profile
// lacks.
int observe_stages(DeviceFit& fit, const Profile& predicted,
                   const std::vector<ObservedStage>& stages);

}  // namespace millrace
