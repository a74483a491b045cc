#include "millrace/planning/schedule/internal/given_placement.h"

#include <fmt/format.h>

#include <algorithm>
#include <map>

#include "millrace/base/error.h"

namespace millrace::internal {

Placement given_placement(const ScheduleConfig& config) {
  if (config.stage_positions.empty()) {
    return looped_placement(config.num_ranks, chunks_of(config, 1));
  }
  Placement placement;
  for (const int position : config.stage_positions) {
    placement.push_back({position});
  }
  return placement;
}

ScheduleConfig config_with_given_placement(const Plan& plan) {
  ScheduleConfig config;
  config.num_microbatches = plan.microbatches;
  config.copies = plan.max_replicas();
  std::map<std::vector<int>, int> position_of_ranks;
  std::map<int, int> stages_held;  // by position
  bool equal = true;
  for (const PlanStage& stage : plan.stages) {
    const auto next = static_cast<int>(position_of_ranks.size());
    const int position = position_of_ranks.try_emplace(stage.ranks, next).first->second;
    config.stage_positions.push_back(position);
    config.chunks = std::max(config.chunks, ++stages_held[position]);
    equal = equal && std::ssize(stage.ranks) == config.copies;
  }
  config.num_ranks = static_cast<int>(position_of_ranks.size());
  if (!equal || config.copies < 1 || config.num_ranks * config.copies != plan.num_used_ranks()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("schedule {} needs the same number of ranks in every stage, and stages "
                            "that share a rank must list the same ranks; the plan is {}",
                            plan.schedule, describe(plan)));
  }
  return config;
}

}  // namespace millrace::internal
