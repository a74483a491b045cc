// Pipelines whose first and last stage share a rank, for models with tied input and output
// embeddings. The output layer's gradient is dense and as large as the embedding, so on a slow link
// sending it can take most of a step. With both ends on one rank, only activations cross.
#pragma once

#include <optional>

#include "millrace/planning/planner/planner.h"

namespace millrace::internal {

// Returns the seconds per step for which the plan sends tied gradients between processes.
double tied_transfer_s(const Plan& plan, const PlanRequest& request);

// Returns a pipeline through all workers that starts and ends on rank 0, which holds both layers of
// the largest tied weight. Nothing unless the request allows it, it fits in memory, and the
// ranking prefers it to `plan`, from which it takes its other settings.
std::optional<Plan> plan_with_tied_ends_together(const Plan& plan, const PlanRequest& request);

}  // namespace millrace::internal
