#include "millrace/planning/config/internal/branch_keys.h"

#include "millrace/planning/planner/planner.h"
#include "millrace/planning/schedule/branch_schedule.h"

namespace millrace::internal {

void settle_branch_keys(Reader& root, ParallelConfig& parallel) {
  const auto reject = [&root](bool is_wrong, const char* key, const char* message) {
    if (is_wrong) {
      throw root.object("parallel").error(key, message);
    }
  };
  if (planner_traits(parallel.plan).places_branches) {
    reject(root.object("parallel").has("schedule") && parallel.schedule != kBranchSchedule,
           "schedule", "plan = \"branches\" has its own schedule; remove this key");
    parallel.schedule = kBranchSchedule;
  } else if (parallel.schedule == kBranchSchedule) {
    reject(!parallel.plan_is_file(), "schedule",
           "this schedule needs plan = \"branches\" or a plan file; set one, or remove this key");
  } else {
    return;
  }
  const char* const from_plan =
      "under branch parallelism the stages follow from the model's branches; remove this key";
  reject(parallel.stages.has_value(), "stages", from_plan);
  reject(parallel.chunks.has_value(), "chunks", from_plan);
  reject(parallel.replicas.size() > 1, "replicas",
         "branch parallelism replicates all stages alike; give one number");
}

}  // namespace millrace::internal
