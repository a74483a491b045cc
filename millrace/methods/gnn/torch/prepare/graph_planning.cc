#include "millrace/methods/gnn/torch/prepare/graph_planning.h"

#include <fmt/format.h>

#include <algorithm>
#include <any>
#include <map>
#include <memory>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/methods/gnn/graph_layout.h"
#include "millrace/methods/gnn/graph_load.h"
#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/methods/gnn/torch/method_data.h"
#include "millrace/methods/gnn/torch/prepare/shared_division.h"
#include "millrace/planning/planner/memory/fit.h"

namespace millrace::internal {
namespace {

const gnn::Graph& graph_of_job(const ResolvedRun& job) { return *gnn::graph_of(*job.data().train); }

std::vector<GraphStageRows> graph_stage_rows(const Model& model) {
  const std::vector<TensorSpecs> outputs = layer_outputs(model);
  std::vector<GraphStageRows> stages;
  int end = 0;
  for (const std::vector<std::string>& layers : graph_stages(model)) {
    GraphStageRows rows{.halo_bytes = layer_inputs(model, outputs, end).front().sample_bytes()};
    end += static_cast<int>(layers.size());
    for (const TensorSpec& output : outputs[static_cast<std::size_t>(end - 1)]) {
      rows.output_bytes += output.sample_bytes();
    }
    stages.push_back(rows);
  }
  return stages;
}

struct DividedGraph {
  std::shared_ptr<const gnn::Division> division;
  std::shared_ptr<const GraphLoad> load;
};

DividedGraph divide_graph_of(const ResolvedRun& job, World* world, int partitions) {
  const gnn::Adjacency& neighbours = graph_of_job(job).neighbours;
  const int chunks = job.config.parallel.microbatches;
  auto division = std::make_shared<const gnn::Division>(
      shared_division(world, neighbours, partitions, chunks, job.config.train.seed));
  auto load = std::make_shared<GraphLoad>();
  load->num_chunks = chunks;
  load->parts = gnn::part_sizes(neighbours, *division);
  load->stages = graph_stage_rows(job.model());
  return {std::move(division), std::move(load)};
}

// Those of graph_layouts() that leave every chunk a node.
std::vector<GraphLayout> feasible_graph_layouts(const ResolvedRun& job, int num_stages) {
  const int64_t nodes = graph_of_job(job).num_nodes();
  const int64_t chunks = job.config.parallel.microbatches;
  std::vector<GraphLayout> layouts = graph_layouts(job.config.parallel, num_stages);
  const int fewest = std::ranges::min(layouts, {}, &GraphLayout::partitions).partitions;
  std::erase_if(layouts, [&](const GraphLayout& each) { return each.partitions * chunks > nodes; });
  if (layouts.empty()) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("{} nodes are too few for {} partitions of {} chunks; use fewer workers "
                    "or microbatches",
                    nodes, fewest, chunks))
        .at_key(chunks > 1 ? "parallel.microbatches" : "parallel.workers");
  }
  return layouts;
}

struct GraphCandidate {
  Plan plan;
  DividedGraph graph;
  double step_s = 0;
  bool fits = true;  // in memory
};

GraphCandidate simulated_graph_candidate(const ResolvedRun& job, Plan plan, DividedGraph graph) {
  PlanSimulation run = job.simulated_as;
  run.load = graph.load;
  const int64_t batch = job.config.train.batch;
  Simulation simulation = simulate_plan(plan, job.profile, job.cluster, batch, run);
  if (job.cores.too_few()) {
    const Profile shared = slowed(job.profile, sharing_slowdown(simulation.trace, job.cores));
    simulation = simulate_plan(plan, shared, job.cluster, batch, run);
  }
  return {.plan = std::move(plan),
          .graph = std::move(graph),
          .step_s = simulation.step_s,
          .fits = !memory_shortage(memory_by_rank(simulation), job.cluster)};
}

// The fastest first, and those that do not fit in memory last.
std::vector<GraphCandidate> ranked_graph_candidates(const ResolvedRun& job, World* world,
                                                    const std::vector<GraphLayout>& layouts) {
  const std::vector<std::vector<std::string>> stages = graph_stages(job.model());
  std::map<int, DividedGraph> divided;  // by partitions
  std::vector<GraphCandidate> candidates;
  for (const GraphLayout& layout : layouts) {
    if (!divided.contains(layout.partitions)) {
      divided[layout.partitions] = divide_graph_of(job, world, layout.partitions);
    }
    candidates.push_back(
        simulated_graph_candidate(job, graph_layout_plan(job.config, layout, stages, job.profile),
                                  divided.at(layout.partitions)));
  }
  std::ranges::stable_sort(candidates, {}, [](const GraphCandidate& each) {
    return std::pair(!each.fits, each.step_s);
  });
  return candidates;
}

Alternative graph_alternative(const GraphCandidate& candidate) {
  return {.name = counted(candidate.plan.max_replicas(), "partition"),
          .plan = candidate.fits ? describe(candidate.plan) : "does not fit in memory",
          .predicted_s = candidate.fits ? candidate.step_s : 0};
}

// "670 to 690"
std::string range_over_partitions(const GraphLoad& load, int64_t (GraphLoad::*count)(int) const) {
  std::vector<int64_t> counts;
  for (int partition = 0; partition < load.num_partitions(); ++partition) {
    counts.push_back((load.*count)(partition));
  }
  const auto [least, most] = std::ranges::minmax(counts);
  return least == most ? format_count(least) : format_count(least) + " to " + format_count(most);
}

std::string graph_method_text(const Plan& plan) {
  std::string text = fmt::format("{} on {}", to_string(graph_plan_of(plan).method),
                                 counted(plan.max_replicas(), "partition"));
  if (plan.microbatches > 1) {
    text += fmt::format(" in {}, {}", counted(plan.microbatches, "chunk"),
                        graph_plan_of(plan).shuffle_chunks ? "shuffled" : "in fixed order");
  }
  if (graph_plan_of(plan).smoothing != HaloSmoothing::kNothing) {
    text += fmt::format(", smoothing {} with gamma {}", to_string(graph_plan_of(plan).smoothing),
                        graph_plan_of(plan).gamma);
  }
  return text;
}

}  // namespace

std::vector<std::vector<std::string>> graph_stages(const Model& model) {
  if (!is_chain(model.layer_names(), model.edges())) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("full-graph training needs a chain of layers, but {} has a layer that "
                            "skips others; hand its input on as a further output of each layer",
                            model.name))
        .at_key("model");
  }
  std::vector<std::vector<std::string>> stages;
  for (const LayerPtr& layer : model.layers) {
    if (stages.empty() || layer->hop() >= 0) {
      stages.emplace_back();
    }
    stages.back().push_back(layer->name());
  }
  return stages;
}

void plan_full_graph(ResolvedRun& job, World* world, const ProfileOf& profile_of, bool keeps_plan) {
  const auto profile_for = [&](int partitions) {
    const int64_t parts = int64_t{partitions} * job.config.parallel.microbatches;
    return profile_of((graph_of_job(job).num_nodes() + parts - 1) / parts);
  };
  DividedGraph graph;
  if (keeps_plan) {
    job.profile = profile_for(job.plan.max_replicas());
    graph = divide_graph_of(job, world, job.plan.max_replicas());
  } else {
    const std::vector<GraphLayout> layouts =
        feasible_graph_layouts(job, static_cast<int>(graph_stages(job.model()).size()));
    job.profile = profile_for(std::ranges::max(layouts, {}, &GraphLayout::partitions).partitions);
    const std::vector<GraphCandidate> candidates = ranked_graph_candidates(job, world, layouts);
    job.plan = candidates.front().plan;
    graph = candidates.front().graph;
    for (std::size_t i = 1; i < candidates.size(); ++i) {
      job.alternatives.push_back(graph_alternative(candidates[i]));
    }
  }
  job.prepared_data = graph.division;
  job.load = graph.load;
  job.num_split_replicas = job.plan.max_replicas();
  job.config.train.lr_replicas = job.plan.max_replicas();
}

const gnn::Division& division_of(const ResolvedRun& job) {
  return *std::any_cast<const std::shared_ptr<const gnn::Division>&>(job.prepared_data);
}

const GraphLoad& graph_load_of(const ResolvedRun& job) {
  return dynamic_cast<const GraphLoad&>(*job.load);
}

std::string describe_full_graph(const ResolvedRun& job) {
  const GraphLoad& load = graph_load_of(job);
  std::string text = "graph     " + counted(load.num_nodes(), "node");
  if (const gnn::Graph* graph =
          gnn::graph_of(*job.data().train)) {  // null after release_whole_graph()
    text += ", " + counted(std::ssize(graph->neighbours.columns) / 2, "edge");
  }
  text += fmt::format("; {}\n", graph_method_text(job.plan));
  if (load.num_partitions() > 1) {
    text +=
        fmt::format("partition {} nodes and {} halo nodes each; replication factor {:.2f}\n",
                    range_over_partitions(load, &GraphLoad::own_nodes),
                    range_over_partitions(load, &GraphLoad::halo_nodes), load.replication_factor());
  }
  if (job.plan.num_used_ranks() > 1) {
    const GraphTraffic traffic = graph_traffic(job.plan, load);
    text += fmt::format("traffic   {} of halo rows and {} of boundary tensors per step\n",
                        format_bytes(static_cast<double>(traffic.halo_bytes)),
                        format_bytes(static_cast<double>(traffic.boundary_bytes)));
  }
  return text;
}

}  // namespace millrace::internal
