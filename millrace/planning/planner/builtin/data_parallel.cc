// All layers on every worker: one stage, `workers` replicas.
#include <fmt/format.h>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/planning/planner/internal/given_stages.h"
#include "millrace/planning/planner/planner.h"

namespace millrace::builtin_planners {

Plan data_parallel(const PlanRequest& request) {
  const int stages = request.stages.value_or(
      static_cast<int>(request.replicas.size() > 1 ? request.replicas.size() : std::size_t{1}));
  const int replicas = request.replicas.empty() ? request.workers : request.replicas[0];
  if (stages != 1 || replicas != request.workers || (request.straight && request.workers > 1)) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format(
            "planner `data-parallel` makes 1 stage with a replica on each of the {}, found "
            "stages = {}, replicas = {}{}; remove these settings or use planner `pipedream`",
            counted(request.workers, "worker"), stages, replicas,
            request.straight ? ", straight" : ""));
  }
  return internal::plan_of_runs(request.profile, {static_cast<int>(request.profile.layers.size())},
                                {replicas});
}

}  // namespace millrace::builtin_planners
