// The schedule of the full-graph methods, which [parallel] graph chooses. A rank holds consecutive
// stages. It runs their forwards chunk by chunk, then their backwards with chunks and stages
// reversed, then a flush.
//
// Source: Chen et al., "GNNPipe: Scaling Deep GNN Training with Pipelined Model Parallelism",
// arXiv:2308.10087. With one chunk and one group of stages it is plain data parallelism.
// The delayed halo exchange (schedule/halo.h) is from Wan et al., "PipeGCN: Efficient Full-Graph
// Training of Graph Convolutional Networks with Pipelined Feature Communication", ICLR 2022,
// section 3.
#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/planning/schedule/internal/builtins.h"

namespace millrace::schedule_builtin {
namespace {

// How many stages each position holds.
std::vector<int> graph_group_sizes(const ScheduleConfig& config) {
  std::vector<int> sizes(static_cast<std::size_t>(config.num_ranks),
                         config.stage_positions.empty() ? internal::chunks_of(config, 1) : 0);
  for (const int position : config.stage_positions) {
    ++sizes.at(static_cast<std::size_t>(position));
  }
  return sizes;
}

ActionList graph_rank_order(int first_stage, int num_stages, int num_chunks) {
  ActionList list;
  for (int chunk = 0; chunk < num_chunks; ++chunk) {
    for (int stage = first_stage; stage < first_stage + num_stages; ++stage) {
      list.push_back(Action::of(ActionKind::kForward, stage, chunk));
    }
  }
  for (std::size_t i = list.size(); i-- > 0;) {
    list.push_back(Action::of(ActionKind::kBackward, list[i].stage, list[i].first));
  }
  return list;
}

Schedule make_graph_schedule(const ScheduleConfig& config) {
  internal::Placement placement;
  ActionLists lists;
  for (const int size : graph_group_sizes(config)) {
    const std::vector<int> position = {static_cast<int>(lists.size())};
    lists.push_back(
        graph_rank_order(static_cast<int>(placement.size()), size, config.num_microbatches));
    placement.insert(placement.end(), static_cast<std::size_t>(size), position);
  }
  Schedule schedule = internal::placed_schedule(kGraphSchedule, config, std::move(placement), true);
  schedule.period = std::move(lists);
  return schedule;
}

StashFormula graph_peak_stash(const ScheduleConfig& config) {
  StashFormula formula{.ranks = graph_group_sizes(config)};
  for (int& stashes : formula.ranks) {
    stashes *= config.num_microbatches;
  }
  return formula;
}

// Consecutive stages with the same ranks form a group. Groups must be of one size and share no
// rank.
ScheduleConfig graph_schedule_config(const Plan& plan) {
  ScheduleConfig config;
  config.num_ranks = 0;
  config.num_microbatches = plan.microbatches;
  config.copies = plan.max_replicas();
  bool equal = true;
  for (std::size_t s = 0; s < plan.stages.size(); ++s) {
    const std::vector<int>& ranks = plan.stages[s].ranks;
    if (s == 0 || ranks != plan.stages[s - 1].ranks) {
      ++config.num_ranks;
    }
    config.stage_positions.push_back(config.num_ranks - 1);
    equal = equal && std::ssize(ranks) == config.copies;
  }
  if (!equal || config.copies < 1 || config.num_ranks * config.copies != plan.num_used_ranks()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("schedule {} needs the same number of ranks in every stage, and each "
                            "rank's stages must be consecutive; the plan is {}",
                            kGraphSchedule, describe(plan)));
  }
  config.chunks = std::ranges::max(graph_group_sizes(config));
  return config;
}

}  // namespace

const ScheduleBuiltin graph_schedule = {
    .make = make_graph_schedule,
    .offers = [](const ScheduleConfig&) { return std::optional<std::string>(); },
    .policies = [] { return std::vector<std::string>{"flush"}; },
    .formula = [](const ScheduleConfig&, double, double) { return std::optional<SlotFormula>(); },
    .peak_stash = graph_peak_stash,
    .needs_own_plan = true,
    .exchanges_halos = true,
    .config_of_plan = graph_schedule_config};

}  // namespace millrace::schedule_builtin
