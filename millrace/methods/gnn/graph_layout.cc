#include "millrace/methods/gnn/graph_layout.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <numeric>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/planning/sim/simulate.h"

namespace millrace {
namespace {

// Each count costs a partitioning of the graph, so a search tries only the powers of two below
// `most`.
std::vector<int> graph_counts_up_to(int most, bool searches) {
  std::vector<int> counts;
  for (int count = 1; searches && count < most; count *= 2) {
    counts.push_back(count);
  }
  counts.push_back(most);
  return counts;
}

std::vector<int> graph_group_counts(const ParallelConfig& parallel, int num_stages) {
  if (graph_method_of(parallel) != GraphMethod::kGnnPipe) {
    return {1};
  }
  if (parallel.stages) {
    return {*parallel.stages};
  }
  if (parallel.replicas.size() > 1) {
    return {static_cast<int>(parallel.replicas.size())};
  }
  if (parallel.plan == "data-parallel") {
    return {1};
  }
  const int partitions = parallel.replicas.empty() ? 1 : parallel.replicas.front();
  return graph_counts_up_to(std::clamp(parallel.workers / partitions, 1, num_stages),
                            parallel.plan == "auto");
}

// The group of each stage, such that the largest sum of `seconds` is least and no group is empty.
std::vector<int> balanced_graph_groups(const std::vector<double>& seconds, int num_groups) {
  const std::size_t size = seconds.size();
  const auto groups = static_cast<std::size_t>(num_groups);
  std::vector<double> before(size + 1, 0.0);
  std::partial_sum(seconds.begin(), seconds.end(), before.begin() + 1);
  // Of the first `end` stages in g + 1 groups: the slowest group, and where the last one begins.
  std::vector<double> slowest = before;
  std::vector<std::vector<std::size_t>> last_begin(groups, std::vector<std::size_t>(size + 1, 0));
  for (std::size_t g = 1; g < groups; ++g) {
    std::vector<double> next(size + 1, std::numeric_limits<double>::infinity());
    for (std::size_t end = g + 1; end <= size; ++end) {
      for (std::size_t begin = g; begin < end; ++begin) {
        const double group_s = std::max(slowest[begin], before[end] - before[begin]);
        if (group_s < next[end]) {
          next[end] = group_s;
          last_begin[g][end] = begin;
        }
      }
    }
    slowest = std::move(next);
  }
  std::vector<int> group_of(size);
  std::size_t end = size;
  for (std::size_t g = groups; g-- > 0;) {
    for (const std::size_t begin = last_begin[g][end]; end > begin; --end) {
      group_of[end - 1] = static_cast<int>(g);
    }
  }
  return group_of;
}

}  // namespace

std::vector<GraphLayout> graph_layouts(const ParallelConfig& parallel, int num_stages) {
  if (parallel.plan == "one") {
    return {GraphLayout()};
  }
  std::vector<GraphLayout> layouts;
  for (const int groups : graph_group_counts(parallel, num_stages)) {
    if (groups > num_stages) {
      throw Error(
          ErrorCode::kInvalidArgument,
          fmt::format("a graph network can be cut only before its aggregating layers, which "
                      "gives this one at most {}; found {}",
                      counted(num_stages, "stage"), groups))
          .at_key("parallel.stages");
    }
    const std::vector<int> counts =
        parallel.replicas.empty()
            ? graph_counts_up_to(parallel.workers / groups, parallel.plan == "auto")
            : std::vector<int>{parallel.replicas.front()};
    for (const int partitions : counts) {
      layouts.push_back({groups, partitions});
    }
  }
  return layouts;
}

Plan graph_layout_plan(const RunConfig& config, const GraphLayout& layout,
                       const std::vector<std::vector<std::string>>& stages,
                       const Profile& profile) {
  const ParallelConfig& parallel = config.parallel;
  Plan plan;
  plan.planner = parallel.plan == "auto" ? "auto" : to_string(graph_method_of(parallel));
  plan.schedule = kGraphSchedule;
  plan.microbatches = parallel.microbatches;
  plan.recompute = parallel.recompute;
  plan.workers = parallel.workers;
  set_graph_plan(plan, graph_options_of(config).plan_for(graph_method_of(parallel)));
  for (const std::vector<std::string>& layers : stages) {
    plan.stages.push_back({.layers = layers, .ranks = {}});
  }
  std::vector<double> seconds;
  for (const StageCost& cost :
       stage_costs(plan, profile, static_cast<double>(profile.samples_per_microbatch))) {
    seconds.push_back(cost.forward_s + cost.recompute_s + cost.input_gradient_s +
                      cost.weight_gradient_s);
  }
  const std::vector<int> group_of = balanced_graph_groups(seconds, layout.groups);
  for (std::size_t s = 0; s < plan.stages.size(); ++s) {
    std::vector<int>& ranks = plan.stages[s].ranks;
    ranks.resize(static_cast<std::size_t>(layout.partitions));
    std::iota(ranks.begin(), ranks.end(), group_of[s] * layout.partitions);
  }
  return plan;
}

}  // namespace millrace
