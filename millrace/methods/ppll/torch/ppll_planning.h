// The stages of schedule ppll, which follow from the model's local heads.
#pragma once

#include "millrace/core/plan.h"
#include "millrace/core/run_config.h"
#include "millrace/model/model.h"

namespace millrace::internal {

// One rank per stage. With fewer stages than blocks, a stage holds consecutive blocks.
Plan ppll_plan(const Model& model, const RunConfig& config);

}  // namespace millrace::internal
