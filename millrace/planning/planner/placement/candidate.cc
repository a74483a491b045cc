#include "millrace/planning/planner/placement/candidate.h"

#include <set>

#include "millrace/planning/schedule/placed_schedules.h"

namespace millrace {
namespace {

// Whether the stages form equal copies of one pipeline, as the placed schedules need.
bool has_equal_copies(const Plan& plan) {
  std::set<std::vector<int>> groups;
  for (const PlanStage& stage : plan.stages) {
    if (std::ssize(stage.ranks) != plan.max_replicas()) {
      return false;
    }
    groups.insert(stage.ranks);
  }
  return std::ssize(groups) * plan.max_replicas() == plan.num_used_ranks();
}

bool has_one_stage_per_rank(const Plan& plan) {
  int64_t places = 0;
  for (const PlanStage& stage : plan.stages) {
    places += std::ssize(stage.ranks);
  }
  return places == plan.num_used_ranks();
}

}  // namespace

Plan plan_with_groups(const std::vector<std::string>& layers, const RankGroups& groups, int workers,
                      const std::vector<bool>& streamed) {
  MILLRACE_CHECK(layers.size() == groups.size() &&
                 (streamed.empty() || streamed.size() == layers.size()));
  Plan plan;
  plan.workers = workers;
  plan.planner = "placement";
  std::vector<int> first_ranks;
  for (std::size_t layer = 0; layer < layers.size(); ++layer) {
    const bool is_streamed = !streamed.empty() && streamed[layer];
    if (is_streamed) {
      plan.streamed_layers.push_back(layers[layer]);
    }
    if (layer == 0 || groups[layer] != groups[layer - 1] || is_streamed) {
      plan.stages.push_back({{}, groups[layer]});
    }
    plan.stages.back().layers.push_back(layers[layer]);
    first_ranks.push_back(groups[layer].at(0));
  }
  const bool can_run = has_equal_copies(plan) || has_one_stage_per_rank(plan);
  return can_run ? plan : plan_with_ranks(layers, first_ranks, workers, streamed);
}

Plan plan_with_ranks(const std::vector<std::string>& layers, const std::vector<int>& ranks,
                     int workers, const std::vector<bool>& streamed) {
  RankGroups groups;
  for (const int rank : ranks) {
    groups.push_back({rank});
  }
  return plan_with_groups(layers, groups, workers, streamed);
}

std::string schedule_for_stages(const Plan& plan, const std::string& schedule) {
  std::string placed = placed_variant(schedule);
  if (!is_placed_schedule(placed) || has_equal_copies(plan)) {
    return placed;
  }
  return schedule.starts_with("gpipe") ? "gpipe" : "1f1b";
}

bool is_with_script(const PlanRequest& request, int rank) {
  const std::vector<int>& processes = request.run.node_of_rank;
  return rank == 0 || (!processes.empty() && processes[rank] == processes[0]);
}

}  // namespace millrace
