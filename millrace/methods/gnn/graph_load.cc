#include "millrace/methods/gnn/graph_load.h"

#include <fmt/format.h>

#include <algorithm>
#include <numeric>
#include <span>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/methods/gnn/graph_plan.h"

namespace millrace {
namespace {

std::span<const gnn::PartSizes> chunks_of_partition(const GraphLoad& load, int partition) {
  const auto chunks = static_cast<std::size_t>(load.num_chunks);
  return std::span(load.parts).subspan(static_cast<std::size_t>(partition) * chunks, chunks);
}

int64_t sum_over_parts(std::span<const gnn::PartSizes> parts, int64_t gnn::PartSizes::*member) {
  int64_t sum = 0;
  for (const gnn::PartSizes& part : parts) {
    sum += part.*member;
  }
  return sum;
}

int64_t rows_sent_by(std::span<const gnn::PartSizes> parts) {
  int64_t rows = 0;
  for (const gnn::PartSizes& part : parts) {
    rows = std::accumulate(part.rows_sent.begin(), part.rows_sent.end(), rows);
  }
  return rows;
}

}  // namespace

PlanLoad GraphLoad::of_plan(const LoadRequest& request) const {
  const LoweredSchedule& lowered = request.lowered;
  if (std::ssize(parts) != lowered.microbatches_per_step ||
      std::ssize(stages) != lowered.num_stages) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("schedule {}: expected a graph in {} for {}, found {} for {}",
                            lowered.name, counted(lowered.microbatches_per_step, "part"),
                            counted(lowered.num_stages, "stage"), parts.size(), stages.size()));
  }
  PlanLoad load{.samples = mean_part_nodes()};
  for (int s = 0; s < lowered.num_stages; ++s) {
    const GraphStageRows& row = stages[static_cast<std::size_t>(s)];
    LoadOfStage& stage = load.stages.emplace_back();
    stage.durations = relative_work();
    for (int partition = 0; partition < num_partitions(); ++partition) {
      stage.replicas.push_back(
          {.stash_factor = relative_stash(partition),
           .store_bytes = store_bytes(graph_plan_of(request.plan), s, partition)});
    }
    for (const gnn::PartSizes& part : parts) {
      stage.output_bytes.push_back(part.targets * row.output_bytes);
      std::vector<int64_t>& sent = stage.halo_bytes.emplace_back();
      for (const int64_t rows : part.rows_sent) {
        sent.push_back(rows * row.halo_bytes);
      }
    }
  }
  return load;
}

int64_t GraphLoad::num_nodes() const { return sum_over_parts(parts, &gnn::PartSizes::targets); }

int64_t GraphLoad::own_nodes(int partition) const {
  return sum_over_parts(chunks_of_partition(*this, partition), &gnn::PartSizes::targets);
}

int64_t GraphLoad::halo_nodes(int partition) const {
  int64_t nodes = 0;
  for (const gnn::PartSizes& part : parts) {
    nodes += part.rows_sent.at(static_cast<std::size_t>(partition));
  }
  return nodes;
}

double GraphLoad::replication_factor() const {
  return 1 + static_cast<double>(rows_sent_by(parts)) / static_cast<double>(num_nodes());
}

double GraphLoad::mean_part_nodes() const {
  return static_cast<double>(num_nodes()) / static_cast<double>(parts.size());
}

std::vector<double> GraphLoad::relative_work() const {
  // A profile has one time per layer, so these two shares are assumed: of that time, what grows
  // with the edges; and what a source that is no target costs, relative to a target.
  constexpr double kEdgeShare = 0.4;
  constexpr double kSourceShare = 0.2;
  const double mean_nodes = mean_part_nodes();
  const double mean_edges = static_cast<double>(sum_over_parts(parts, &gnn::PartSizes::edges)) /
                            static_cast<double>(parts.size());
  std::vector<double> work;
  for (const gnn::PartSizes& part : parts) {
    const double targets = static_cast<double>(part.targets) / mean_nodes;
    const double others = static_cast<double>(part.sources - part.targets) / mean_nodes;
    const double edges = mean_edges > 0 ? static_cast<double>(part.edges) / mean_edges : targets;
    work.push_back((1 - kEdgeShare) * targets + kEdgeShare * edges + kSourceShare * others);
  }
  return work;
}

// A layer saves some tensors with a row per source, and some with a row per target.
double GraphLoad::relative_stash(int partition) const {
  const int64_t sources =
      sum_over_parts(chunks_of_partition(*this, partition), &gnn::PartSizes::sources);
  return static_cast<double>(sources + own_nodes(partition)) / (2 * num_chunks * mean_part_nodes());
}

int64_t GraphLoad::store_bytes(const GraphPlan& method, int stage, int partition) const {
  if (!method.is_halo_stage(stage)) {
    return 0;
  }
  const int64_t halo = halo_nodes(partition);
  const int64_t sent = rows_sent_by(chunks_of_partition(*this, partition));
  // Embeddings and gradient sums; with one chunk, only those that peers have sent.
  int64_t rows = num_chunks > 1 ? 2 * (own_nodes(partition) + halo) : halo + sent;
  rows += method.delays_halo() ? halo + sent : 0;
  return rows * stages.at(static_cast<std::size_t>(stage)).halo_bytes;
}

GraphTraffic graph_traffic(const Plan& plan, const GraphLoad& load) {
  const int64_t halo_rows = rows_sent_by(load.parts);
  GraphTraffic traffic;
  for (std::size_t s = 1; s < plan.stages.size(); ++s) {
    traffic.halo_bytes += 2 * halo_rows * load.stages.at(s).halo_bytes;
    if (plan.stages[s].ranks != plan.stages[s - 1].ranks) {
      traffic.boundary_bytes += 2 * load.num_nodes() * load.stages.at(s - 1).output_bytes;
    }
  }
  return traffic;
}

}  // namespace millrace
