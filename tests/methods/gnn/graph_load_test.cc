#include "millrace/methods/gnn/graph_load.h"

#include <gtest/gtest.h>

#include <algorithm>

#include "millrace/methods/gnn/graph_plan.h"
#include "tests/methods/gnn/graph_testing.h"
#include "tests/planning/sim/sim_testing.h"

namespace millrace {
namespace {

using testing::full_graph_plan;

constexpr int64_t kRowBytes = 16;

// Two equal partitions whose chunks have 100 nodes, and send `rows` of them to the other.
GraphLoad even_graph_load(int stages, int64_t rows, int chunks = 1) {
  GraphLoad load;
  load.num_chunks = chunks;
  for (int part = 0; part < 2 * chunks; ++part) {
    load.parts.push_back({.targets = 100, .sources = 100, .edges = 500, .rows_sent = {rows, rows}});
    load.parts.back().rows_sent[part / chunks] = 0;
  }
  load.stages.assign(stages, {.halo_bytes = kRowBytes, .output_bytes = 2 * kRowBytes});
  return load;
}

// Every forward takes 1 s, and every backward 2 s.
Simulation simulate_graph(const Plan& plan, const GraphLoad& load, double bytes_per_s,
                          double latency_s = 0) {
  const LoweredSchedule lowered = testing::lower_graph_plan(plan);
  const Cluster cluster = testing::network(plan.workers, bytes_per_s, latency_s);
  const Profile profile;
  return simulate({.lowered = lowered,
                   .costs = std::vector<StageCost>(plan.stages.size(), testing::stage(1, 2)),
                   .cluster = cluster,
                   .all_reduce_s = [](const std::vector<int>&, double) { return 0.0; },
                   .load = load.of_plan({plan, profile, lowered})});
}

int64_t traced_bytes(const Simulation& simulation, bool (*counts)(ActionKind)) {
  int64_t bytes = 0;
  for (const RankTrace& rank : simulation.trace.ranks) {
    for (const TraceEvent& event : rank.events) {
      bytes += counts(event.action.kind) ? event.bytes : 0;
    }
  }
  return bytes;
}

TEST(GraphSimulation, BytesOfAStepAreThoseOfThePapersFormulas) {
  const Plan plan = full_graph_plan(GraphMethod::kGnnPipe, {2, 1, 2}, 2, 2);
  GraphLoad load = even_graph_load(5, 10, 2);
  load.parts[1] = {.targets = 120, .sources = 150, .edges = 900, .rows_sent = {0, 33}};
  load.parts[2].rows_sent[0] = 0;
  EXPECT_EQ(load.num_nodes(), 420);
  EXPECT_EQ(load.halo_nodes(0), 10);
  EXPECT_EQ(load.halo_nodes(1), 43);
  EXPECT_DOUBLE_EQ(load.replication_factor(), 473.0 / 420);

  // Per direction: layers x (r - 1) x nodes x width, and (groups - 1) x nodes x width.
  const GraphTraffic expected{.halo_bytes = kRowBytes * 2 * 4 * 53,
                              .boundary_bytes = 2 * kRowBytes * 2 * 2 * 420};
  EXPECT_EQ(graph_traffic(plan, load), expected);
  const Simulation simulation = simulate_graph(plan, load, 1e6);
  EXPECT_EQ(traced_bytes(simulation, is_halo_send), expected.halo_bytes);
  EXPECT_EQ(traced_bytes(simulation, is_halo_receive), expected.halo_bytes);
  EXPECT_EQ(traced_bytes(simulation, is_send), expected.boundary_bytes);
  EXPECT_EQ(testing::event(simulation, 0, "1SEND_HF1").bytes, 33 * kRowBytes);
  EXPECT_EQ(testing::event(simulation, 1, "1SEND_HB3").bytes, 33 * kRowBytes);
}

// Three layers compute for 9 s and exchange four messages, each of which takes `message_s`.
TEST(GraphSimulation, PipeGcnHidesCommunicationBehindComputation) {
  constexpr double kComputeS = 9;
  constexpr double kFirstForwardS = 1;  // before it ends there is nothing to send
  const GraphLoad load = even_graph_load(3, 10);
  for (const double message_s : {0.5, 2.0, 4.0, 9.0}) {
    const auto step_s = [&](GraphMethod method) {
      return simulate_graph(full_graph_plan(method, {3}, 2), load, 10 * kRowBytes / message_s)
          .step_s;
    };
    const double communicate_s = 4 * message_s;
    EXPECT_NEAR(step_s(GraphMethod::kPartition), kComputeS + communicate_s, 1e-9);
    EXPECT_NEAR(step_s(GraphMethod::kPipeGcn) - kComputeS,
                std::max(0.0, communicate_s - (kComputeS - kFirstForwardS)), 1e-9);
  }
}

TEST(GraphSimulation, PipeGcnPaysALatencyOnce) {
  const GraphLoad load = even_graph_load(3, 10);
  const auto step_s = [&](GraphMethod method) {
    return simulate_graph(full_graph_plan(method, {3}, 2), load, 1e15, 5).step_s;
  };
  EXPECT_NEAR(step_s(GraphMethod::kPartition), 9 + 4 * 5, 1e-9);
  EXPECT_NEAR(step_s(GraphMethod::kPipeGcn), 9 + 5 - 2, 1e-9);  // less the last backward
}

TEST(GraphSimulation, TheLargerPartitionSetsThePace) {
  GraphLoad load = even_graph_load(2, 10);
  load.parts[0] = {.targets = 300, .sources = 300, .edges = 1500, .rows_sent = {0, 10}};
  const Simulation simulation =
      simulate_graph(full_graph_plan(GraphMethod::kPartition, {2}, 2), load, 1e15);
  EXPECT_NEAR(simulation.ranks[0].busy_s, 9, 1e-9);
  EXPECT_NEAR(simulation.ranks[1].busy_s, 3, 1e-9);
  EXPECT_NEAR(simulation.step_s, 9, 1e-9);
}

TEST(GraphSimulation, CountsTheEmbeddingStores) {
  const Plan plan = full_graph_plan(GraphMethod::kGnnPipe, {3}, 2, 2);
  const Simulation simulation = simulate_graph(plan, even_graph_load(3, 10, 2), 1e6);
  // Two stages have embeddings and gradient sums of 200 own and 20 halo nodes.
  EXPECT_EQ(simulation.ranks[0].memory.border_bytes, kRowBytes * 2 * 2 * 220);
  // With one chunk they hold 10 halo rows and 10 gradients, and as many wait to be received.
  const Simulation delayed =
      simulate_graph(full_graph_plan(GraphMethod::kPipeGcn, {3}, 2), even_graph_load(3, 10), 1e6);
  EXPECT_EQ(delayed.ranks[0].memory.border_bytes, kRowBytes * 2 * 2 * 20);
}

}  // namespace
}  // namespace millrace
