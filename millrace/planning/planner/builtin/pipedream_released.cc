// The planner that PipeDream's authors released, whose cost differs from the paper's: computing and
// exchanging add up, activations cost nothing, and all workers are used. For comparison with what
// it is known to answer; `pipedream` is the paper's.
//
// Source: repository msr-fiddle/pipedream, optimizer/optimizer_graph_hierarchical.py. The released
// code reaches its cuts by walking antichains and may miss some on branching graphs; here all cuts
// are searched, so the answer is never slower. objective_s is its cost, minibatch_s the paper's.
#include <fmt/format.h>

#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/planning/planner/pipedream/released.h"
#include "millrace/planning/planner/planner.h"

namespace millrace::builtin_planners {

Plan pipedream_released(const PlanRequest& request) {
  if (request.stages || !request.replicas.empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                "planner `pipedream-released` chooses stages and replicas itself, but stages or "
                "replicas is set; remove these settings, or use planner `pipedream`");
  }
  const internal::Cuts cuts(request.profile);
  const internal::Network network = internal::network_of(request.cluster, request.workers);
  const std::optional<internal::Partition> partition =
      internal::released_partition({cuts, network, request.straight});
  if (!partition) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("planner `pipedream-released` uses every worker, but the {} cannot be cut into "
                    "one stage per worker ({} workers); use fewer workers, or planner `pipedream`",
                    counted(std::ssize(request.profile.layers), "layer"), request.workers));
  }
  Plan plan = internal::plan_of(*partition, cuts, request.profile);
  if (partition->conservative) {
    plan.notes.emplace_back(
        "the layer graph has more than 400 cuts, so objective_s is only an upper bound on the "
        "optimum of the released optimizer's cost model");
  }
  return plan;
}

}  // namespace millrace::builtin_planners
