// How a run on a graph is configured, profiled and planned.
#include <fmt/format.h>

#include <string>

#include "millrace/base/counted.h"
#include "millrace/base/file.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/torch/data/graph_sample.h"
#include "millrace/methods/gnn/torch/method_data.h"
#include "millrace/methods/gnn/torch/prepare/graph_config.h"
#include "millrace/methods/gnn/torch/prepare/graph_planning.h"
#include "millrace/methods/gnn/torch/prepare/graph_release.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

int64_t nodes_of_workload(const Workload& workload) {
  return gnn::graph_of(*workload.data.train)->num_nodes();
}

std::string summarize_full_graph(const Plan& plan) {
  return fmt::format("graph method {}, {}", to_string(graph_plan_of(plan).method),
                     counted(plan.max_replicas(), "partition"));
}

constexpr FullBatchPlanner kFullGraphPlanner = {
    .num_rows = nodes_of_workload,
    .most_profiled_rows = kMostProfiledNodes,
    .plan = internal::plan_full_graph,
    .describe = internal::describe_full_graph,
    .describe_briefly = summarize_full_graph,
    .memory_remedy = "use more workers, or graph = \"bgl\""};

constexpr PlanningMode kFullGraphPlanning = {"full-graph training", "a graph model", graph_sample,
                                             &kFullGraphPlanner, release_whole_graph};
constexpr PlanningMode kSampledGraphPlanning = {"neighbour sampling", "a graph model", graph_sample,
                                                nullptr, release_stored_graph};

const PlanningMode* graph_planning_mode(const RunConfig& config) {
  if (graph_method_of(config.parallel) == GraphMethod::kNoGraph) {
    return nullptr;
  }
  return trains_full_graph(config.parallel) ? &kFullGraphPlanning : &kSampledGraphPlanning;
}

std::string graph_profile_key(const RunConfig& config, const Workload& workload) {
  const auto part = [](const char* name, const std::string& text) {
    return fmt::format(" {} {:08x}", name, crc32_of(text.data(), text.size()));
  };
  std::string key;
  if (workload.model.num_hops() > 0) {
    key += part("graph", gnn::graph_of(*workload.data.train)->fingerprint);
  }
  if (graph_method_of(config.parallel) == GraphMethod::kBgl) {
    key += part("sampled", to_json(to_value(graph_options_of(config), GraphMethod::kBgl), -1));
  }
  return key;
}

void add_graph_plan(Plan& plan, const RunConfig& config) {
  set_graph_plan(plan, graph_options_of(config).plan_for(graph_method_of(config.parallel)));
}

}  // namespace

extern const PreparationHooks graph_preparation = {.adjust_config = settle_graph_config,
                                                   .adjust_plan = add_graph_plan,
                                                   .profile_key = graph_profile_key,
                                                   .planning_mode = graph_planning_mode};

}  // namespace millrace
