// What a model or a lowered schedule cannot do under the run's keys. All throw Error(kUnsupported);
// pure functions.
#pragma once

#include <vector>

#include "millrace/comm/world.h"
#include "millrace/core/plan.h"
#include "millrace/core/schedule.h"
#include "millrace/model/model.h"
#include "millrace/planning/config/features.h"

namespace millrace::internal {

// A schedule in which a backward reads other weights than its forward where a layer of that stage
// cannot do that. `stages`: indices of each stage's layers.
// Also rejects the ties across stages that a schedule without a flush cannot train.
void check_backward_weights(const Model& model, const std::vector<std::vector<int>>& stages,
                            const LoweredSchedule& lowered);

// A plan with different tensor-parallel degrees that changes the degree inside a sharded block, or
// separates the users of a tied weight.
void check_mixed_degrees(const Model& model, const Plan& plan);

// What the constraint table needs to know of the model and of `world`, which may be null.
RunLayout layout_of(const Model& model, const World* world, const Plan* plan = nullptr);

}  // namespace millrace::internal
