// Under a rule whose replicas differ there is no global gradient. Each replica then clips the
// gradient that its optimizer receives by that gradient's own norm, without communication.
#pragma once

#include "millrace/core/plan.h"
#include "millrace/planning/rule/rule.h"

namespace millrace {

// Whether clip_norm works in this way under the plan. core/constraints ensures that a replica then
// holds the whole model.
inline bool clips_locally(const Plan& plan) {
  return plan.max_replicas() > 1 && !find_rule(plan.rule).traits.equal_replicas;
}

}  // namespace millrace
