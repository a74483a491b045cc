// What the simulator and the planners make of compressed boundary tensors.
#include <gmock/gmock.h>

#include <string>
#include <vector>

#include "millrace/planning/planner/planner.h"
#include "millrace/planning/sim/simulate.h"
#include "tests/support/needs_methods.h"

namespace millrace {
namespace {

constexpr int64_t kBoundaryBytes = 400'000;
constexpr int64_t kBoundarySamples = 4;
constexpr double kHundredMegabit = 12.5e6;

// 3 ms each, with weights too large for data parallelism.
Profile four_wide_layers() {
  Profile profile;
  profile.samples_per_microbatch = kBoundarySamples;
  for (int l = 0; l < 4; ++l) {
    LayerProfile layer;
    layer.name = std::to_string(l);
    layer.forward_s = layer.input_gradient_s = layer.weight_gradient_s = 1e-3;
    layer.output_bytes = kBoundaryBytes;
    layer.parameter_bytes = 100'000'000;
    profile.layers.push_back(layer);
  }
  make_chain(profile);
  return profile;
}

Cluster levels_of_two(const std::vector<double>& bandwidths) {
  Cluster cluster;
  for (const double bandwidth : bandwidths) {
    NetworkLevel level;
    level.size = 2;
    level.bandwidth_bytes_per_s = bandwidth;
    cluster.levels.push_back(level);
  }
  return cluster;
}

// The layers in equal stages on these ranks.
Simulation simulate_compressed(const std::vector<int>& ranks, const Cluster& cluster,
                               const BoundaryCodec& codec) {
  Plan plan;
  plan.workers = static_cast<int>(ranks.size());
  for (const int rank : ranks) {
    plan.stages.push_back({.layers = {}, .ranks = {rank}});
  }
  for (std::size_t l = 0; l < 4; ++l) {
    plan.stages[l * ranks.size() / 4].layers.push_back(std::to_string(l));
  }
  return simulate_plan(plan, four_wide_layers(), cluster, kBoundarySamples,
                       {.boundary_codec = codec});
}

std::vector<int64_t> bytes_by_link(const Simulation& simulation, ActionKind kind) {
  std::vector<int64_t> bytes(simulation.ranks.size() - 1);
  for (const RankTrace& rank : simulation.trace.ranks) {
    for (const TraceEvent& event : rank.events) {
      if (event.action.kind == kind) {
        bytes.at(stage_link_of(event.action).from) += event.bytes;
      }
    }
  }
  return bytes;
}

TEST(LinkCodecs, EightBitsQuarterTheTimeOnTheLinkButNotTheReceiversMemory) {
  const Cluster cluster = levels_of_two({kHundredMegabit});
  const Simulation plain = simulate_compressed({0, 1}, cluster, {});
  const Simulation encoded = simulate_compressed({0, 1}, cluster, {.name = "accept"});
  EXPECT_TRUE(plain.link_codecs.empty());
  EXPECT_NEAR(plain.step_s, 0.012 + 2 * kBoundaryBytes / kHundredMegabit, 1e-12);
  EXPECT_NEAR(encoded.step_s, 0.012 + 2 * 100'001 / kHundredMegabit, 1e-12);
  for (const ActionKind kind : {ActionKind::kSendForward, ActionKind::kSendBackward}) {
    EXPECT_THAT(bytes_by_link(encoded, kind), ::testing::ElementsAre(100'001));
  }
  EXPECT_GE(encoded.ranks[1].memory.border_bytes, kBoundaryBytes);
}

// Two sites: 1 Gbit/s inside, 20 Mbit/s between them.
TEST(LinkCodecs, AdaTopKCompressesEachLinkByItsTime) {
  const Cluster sites = levels_of_two({125e6, 2.5e6});
  const auto sent = [&](const std::vector<int>& ranks, const BoundaryCodec& codec) {
    const Simulation simulation = simulate_compressed(ranks, sites, codec);
    EXPECT_EQ(bytes_by_link(simulation, ActionKind::kSendForward),
              bytes_by_link(simulation, ActionKind::kSendBackward));
    return bytes_by_link(simulation, ActionKind::kSendForward);
  };
  using ::testing::ElementsAre;
  EXPECT_THAT(sent({0, 1, 2, 3}, {.name = "top-k", .ratio = 100}), ElementsAre(4000, 4000, 4000));
  EXPECT_THAT(sent({0, 1, 2, 3}, {.name = "ada-top-k", .ratio = 100}),
              ElementsAre(200'000, 4000, 200'000));
  EXPECT_THAT(sent({0, 1, 2, 3}, {.name = "ada-top-k", .ratio = 10}),
              ElementsAre(400'000, 40'000, 400'000));
  EXPECT_THAT(sent({0, 2, 3, 1}, {.name = "ada-top-k", .ratio = 10}),
              ElementsAre(40'000, 400'000, 40'000));
}

// FusionLLM's smallest published gain is 1.45x.
TEST(LinkCodecs, OpFenceBeatsShuffledStagesAndAdaTopKAddsToIt) {
  MILLRACE_NEEDS_METHODS();
  const Profile profile = four_wide_layers();
  const Cluster sites = levels_of_two({125e6, 2.5e6});
  const Plan fenced = make_plan("fusion-llm", {.profile = profile,
                                               .cluster = sites,
                                               .workers = 4,
                                               .stages = 4,
                                               .replicas = {},
                                               .schedule = "gpipe",
                                               .rule = "bsp",
                                               .microbatches = 4,
                                               .splits = false});
  ASSERT_EQ(fenced.num_stages(), 4);
  int crossings = 0;
  for (std::size_t s = 1; s < 4; ++s) {
    crossings += fenced.stages[s - 1].ranks[0] / 2 == fenced.stages[s].ranks[0] / 2 ? 0 : 1;
  }
  EXPECT_EQ(crossings, 1);

  Plan shuffled = fenced;
  shuffled.stages[1].ranks.swap(shuffled.stages[2].ranks);
  const auto step_s = [&](const Plan& plan, const BoundaryCodec& codec) {
    return simulate_plan(plan, profile, sites, 4 * kBoundarySamples, {.boundary_codec = codec})
        .step_s;
  };
  const double fenced_s = step_s(fenced, {});
  EXPECT_GE(step_s(shuffled, {}) / fenced_s, 1.45);
  EXPECT_GE(fenced_s / step_s(fenced, {.name = "ada-top-k", .ratio = 100}), 1.3);
}

TEST(LinkCodecs, OneStageHasNone) {
  EXPECT_TRUE(simulate_compressed({0}, levels_of_two({kHundredMegabit}), {.name = "top-k"})
                  .link_codecs.empty());
}

// Uncompressed, a cut takes 32 ms each way and all layers take 12 ms. At ratio 100 it takes 0.32.
TEST(LinkCodecs, PlannersCutWhereOnlyCompressionMakesItPay) {
  MILLRACE_NEEDS_METHODS();
  const Profile profile = four_wide_layers();
  const Cluster cluster = levels_of_two({kHundredMegabit});
  for (const char* planner : {"pipedream", "fusion-llm", "auto"}) {
    PlanRequest request{.profile = profile,
                        .cluster = cluster,
                        .workers = 2,
                        .stages = {},
                        .replicas = {},
                        .schedule = "gpipe",
                        .rule = "bsp",
                        .microbatches = 4,
                        .splits = false};
    EXPECT_EQ(make_plan(planner, request).num_stages(), 1) << planner;
    request.run.boundary_codec = {.name = "top-k", .ratio = 100};
    EXPECT_EQ(make_plan(planner, request).num_stages(), 2) << planner;
  }
}

}  // namespace
}  // namespace millrace
