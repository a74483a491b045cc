#include "millrace/planning/sim/script_step.h"

#include <gmock/gmock.h>

#include <memory>
#include <vector>

#include "millrace/planning/schedule/placed_schedules.h"
#include "millrace/planning/sim/internal/event_graph.h"
#include "millrace/planning/sim/script_costs.h"

namespace millrace {
namespace {

using internal::EventGraph;

Cluster hosts_with_links(int hosts, double bytes_per_s) {
  Cluster cluster = free_cluster(hosts);
  cluster.levels[0].bandwidth_bytes_per_s = bytes_per_s;
  return cluster;
}

TEST(EventGraph, ConnectionsShareALinkAndTheOtherDirectionIsFree) {
  const Cluster cluster = hosts_with_links(3, 100);
  EventGraph graph(cluster, {0, 1, 2}, {});
  EventGraph::Event last = EventGraph::kStart;
  for (int message = 0; message < 10; ++message) {
    last = graph.transfer(0, 1, 100, 1, EventGraph::kStart);
  }
  const EventGraph::Event beside = graph.transfer(0, 2, 100, 1, EventGraph::kStart);
  const EventGraph::Event back = graph.transfer(1, 0, 100, 1, EventGraph::kStart);
  const EventGraph::Event crowded = graph.transfer(2, 0, 100, 1, EventGraph::kStart);
  graph.run();
  EXPECT_DOUBLE_EQ(graph.end_s(last), 11);
  EXPECT_LE(graph.end_s(beside), 3);
  EXPECT_DOUBLE_EQ(graph.end_s(back), 1);
  EXPECT_DOUBLE_EQ(graph.end_s(crowded), 2);
}

TEST(EventGraph, MessagesInterruptWorkAndTheForegroundInterruptsTheBackground) {
  const Cluster cluster = hosts_with_links(2, 1e30);
  EventGraph graph(cluster, {0, 1}, {{.per_message_s = 0.5}, {}});
  const EventGraph::Event behind = graph.work(0, 10, EventGraph::kStart, true);
  const EventGraph::Event urgent = graph.work(0, 2, graph.work(1, 1, EventGraph::kStart));
  graph.transfer(1, 0, 0, 1, graph.work(1, 1, EventGraph::kStart));
  graph.run();
  EXPECT_DOUBLE_EQ(graph.end_s(urgent), 3.5);
  EXPECT_DOUBLE_EQ(graph.busy_s(urgent), 2.5);
  EXPECT_DOUBLE_EQ(graph.end_s(behind), 12.5);
  EXPECT_DOUBLE_EQ(graph.busy_s(behind), 10);
}

// Eight layers on replicas. One host takes 8 s forward and 16 s backward.
struct ReplicatedStep {
  ReplicatedStep(int replicas, int microbatches, int64_t layer_bytes) {
    plan.schedule = kPlacedOneFOneB;
    plan.workers = replicas;
    plan.microbatches = microbatches;
    plan.stages.resize(1);
    profile.samples_per_microbatch = 64;
    for (int layer = 0; layer < 8; ++layer) {
      LayerProfile& own = profile.layers.emplace_back();
      own.name = std::to_string(layer);
      own.forward_s = own.input_gradient_s = own.weight_gradient_s = 1;
      own.parameter_bytes = layer_bytes;
      plan.stages[0].layers.push_back(own.name);
      plan.weight_owners.push_back(layer % replicas);
    }
    for (int rank = 0; rank < replicas; ++rank) {
      plan.stages[0].ranks.push_back(rank);
    }
    make_chain(profile);
  }

  Simulation on_links(double bytes_per_s) const {
    return simulate_plan(plan, profile, hosts_with_links(plan.workers, bytes_per_s), 64,
                         {.script = std::make_shared<const ScriptCosts>(script)});
  }

  Plan plan;
  Profile profile;
  ScriptCosts script;
};

TEST(ScriptStep, StreamedInputsAreSentOnceAndHideBehindThePasses) {
  ReplicatedStep step(4, 8, 0);
  step.script.inputs = {{.bytes = 4000, .is_streamed = true, .layers = {0}}};
  const Simulation streamed = step.on_links(1000);
  EXPECT_DOUBLE_EQ(streamed.ranks[0].sent_bytes, 3000);
  EXPECT_NEAR(streamed.step_s, 6 + 3.0 / 8, 1e-9);

  step.script.inputs[0].is_streamed = false;
  const Simulation whole = step.on_links(1000);
  EXPECT_DOUBLE_EQ(whole.ranks[0].sent_bytes, 12000);
  EXPECT_NEAR(whole.step_s, 6 + 12, 1e-9);
}

TEST(ScriptStep, TheExchangeHasTheBytesOfAnAllReduceAndOverlapsBothPasses) {
  constexpr int64_t kLayerBytes = 1 << 20;
  const ReplicatedStep step(4, 1, kLayerBytes);
  const double ring_bytes = 2 * 0.75 * 8 * kLayerBytes;
  const Simulation hidden = step.on_links(ring_bytes / 2);
  for (const RankSimulation& rank : hidden.ranks) {
    EXPECT_DOUBLE_EQ(rank.sent_bytes, ring_bytes);
  }
  EXPECT_THAT(hidden.step_s, ::testing::AllOf(::testing::Gt(6), ::testing::Lt(6 + 2 * 0.6)));
  EXPECT_GE(step.on_links(ring_bytes / 100).step_s, 100);
}

TEST(ScriptStep, TwoOwnersOfSlicesUseBothDirectionsOfTheirLinkAtOnce) {
  constexpr int64_t kWeightBytes = 1 << 20;
  ReplicatedStep step(2, 1, 0);
  LayerProfile& first = step.profile.layers.front();
  first.parameter_bytes = first.largest_weight_bytes = kWeightBytes;
  EXPECT_NEAR(step.on_links(kWeightBytes / 4.0).step_s, 12 + 8, 1e-6);
  step.plan.sliced_bytes = kWeightBytes;
  step.plan.slice_shares = {1, 1};
  const Simulation sliced = step.on_links(kWeightBytes / 4.0);
  EXPECT_NEAR(sliced.step_s, 12 + 4, 1e-6);
  EXPECT_DOUBLE_EQ(sliced.ranks[0].sent_bytes, kWeightBytes);
  EXPECT_EQ(sliced.ranks[0].memory.optimizer_bytes, sliced.ranks[1].memory.optimizer_bytes);
}

TEST(ScriptStep, AccumulatedCallsExchangeOnceIfTheWorkersSumThem) {
  ReplicatedStep step(2, 1, 1000);
  step.script.calls = 10;
  EXPECT_NEAR(step.on_links(1e30).step_s, 120, 1e-9);
  EXPECT_NEAR(step.on_links(1e30).ranks[0].sent_bytes, 4000 + 10 * 4000, 1e-6);
  step.script.sums_calls = true;
  EXPECT_NEAR(step.on_links(1e30).ranks[0].sent_bytes, 4000 + 4000, 1e-6);
}

TEST(ScriptStep, HostsThatShareAMachineSlowEachOther) {
  ReplicatedStep step(4, 1, 0);
  step.script.machines = {{.ranks = {0, 1, 2, 3}, .share = 0.5}};
  EXPECT_NEAR(step.on_links(1e30).step_s, 12, 1e-9);
  step.plan.stages[0].ranks = {0, 1};
  step.plan.weight_owners.clear();
  EXPECT_NEAR(step.on_links(1e30).step_s, 12, 1e-9);
}

}  // namespace
}  // namespace millrace
