#include "millrace/planning/planner/placement/layout_search.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <memory>
#include <utility>
#include <vector>

#include "millrace/planning/planner/move_time.h"
#include "millrace/planning/sim/script_costs.h"
#include "tests/planning/planner/planner_testing.h"

namespace millrace {
namespace {

constexpr int64_t kSearchedBlockBytes = 3000000;
constexpr int64_t kSearchedBatch = 16;

// The times and sizes are about those of a small Llama on one core, with 64 tokens per sample.
Profile searched_llama(bool has_adapters, int blocks = 16) {
  Profile profile = testing::chain(
      std::vector<testing::Layer>(blocks + 2, {2e-3, kSearchedBlockBytes, int64_t{64} * 1024}));
  profile.layers.front().forward_s = 1e-5;
  profile.layers.back().forward_s = 6e-3;
  profile.layers.back().output_bytes = 4;
  for (LayerProfile& layer : profile.layers) {
    layer.input_gradient_s = layer.forward_s;
    layer.weight_gradient_s = (has_adapters ? 0.05 : 1) * layer.forward_s;
    layer.stash_bytes = 10000;
    if (has_adapters) {
      layer.frozen_bytes = std::exchange(layer.parameter_bytes, 75000);
    }
  }
  return with_samples(profile, kSearchedBatch);
}

PlanRequest search_request(const Profile& profile, const Cluster& cluster,
                           const ScriptCosts& script = {.call_s = 0.01, .inputs = {{8192}}}) {
  PlanRequest request{profile, cluster, cluster.num_devices(), {}, {}};
  request.schedule = "1f1b";
  request.run.optimizer_buffers = 2;
  request.run.borrows_weights = true;
  request.run.script = std::make_shared<const ScriptCosts>(script);
  request.placement.chooses_layout = true;
  request.placement.may_split_backward = true;
  request.placement.trained_weights = TrainedWeights::kScriptIfFewOrFaster;
  return request;
}

// Compares the search with one host, and with equal copies of pipelines that fit, on a divisor of
// the hosts.
void expect_no_faster_layout(const PlanRequest& request) {
  const SimulatedPlan found = search_layouts(request);
  if (const auto alone = best_single_device(request)) {
    EXPECT_LE(found.step_s, alone->step_s);
  }
  for (int stages = 1; stages <= request.workers; ++stages) {
    for (int replicas = 1; stages * replicas <= request.workers; ++replicas) {
      if (request.workers % (stages * replicas) != 0) {
        continue;
      }
      PlanRequest by_hand = request;
      by_hand.stages = stages;
      by_hand.replicas = {replicas};
      if (const SimulatedPlan other = search_layouts(by_hand); other.missing_bytes == 0) {
        EXPECT_EQ(found.missing_bytes, 0) << stages << " x " << replicas;
        EXPECT_LE(0.9 * found.step_s, other.step_s) << stages << " x " << replicas;
      }
    }
  }
}

TEST(LayoutSearch, IsNeverSlowerThanOneHostOrALayoutSetByHand) {
  for (const int hosts : {2, 3, 4, 8}) {
    for (const double bandwidth : {1.25e6, 1.25e7, 1.25e8, 1.25e9}) {
      for (unsigned variant = 0; variant < 8; ++variant) {
        const bool has_adapters = (variant & 1U) != 0;
        const Profile profile = searched_llama(has_adapters);
        Cluster cluster = testing::flat(hosts, bandwidth);
        if ((variant & 2U) != 0) {
          cluster.relative_speed = {0.2, 1, 0.6, 1, 1, 0.3, 1, 0.8};
          cluster.relative_speed.resize(hosts);
        }
        if ((variant & 4U) != 0) {  // the model fits no host
          cluster.set_memory({(has_adapters ? 15.0 : 60.0) * kSearchedBlockBytes});
        }
        SCOPED_TRACE(::testing::Message() << hosts << " hosts, " << bandwidth << ", " << variant);
        expect_no_faster_layout(search_request(profile, cluster));
      }
    }
  }
}

TEST(LayoutSearch, AdaptersGetReplicasWhoseSharesFollowTheSpeeds) {
  const Profile profile = searched_llama(true);
  Cluster cluster = testing::flat(3, 1.25e8);
  cluster.relative_speed = {1, 2, 1};
  const Plan plan = search_layouts(search_request(profile, cluster)).plan;
  ASSERT_EQ(testing::shape(plan), "18x3");
  EXPECT_THAT(plan.weight_owners, ::testing::Each(0));
  std::vector<int64_t> samples(3);
  for (std::size_t index = 0; index < plan.microbatch_sizes.size(); ++index) {
    samples[plan.stages[0].ranks[index / plan.microbatches]] += plan.microbatch_sizes[index];
  }
  EXPECT_THAT(samples, ::testing::ElementsAre(4, 8, 4));
}

TEST(LayoutSearch, ReplicasShareTheUpdatesOfFullTraining) {
  const Profile profile = searched_llama(false);
  const Cluster cluster = testing::flat(3, 1.25e9);
  PlanRequest request = search_request(profile, cluster);
  request.replicas = {3};
  const std::vector<int> owners = search_layouts(request).plan.weight_owners;
  for (int rank = 0; rank < 3; ++rank) {
    EXPECT_EQ(std::ranges::count(owners, rank), 6);
  }
}

TEST(LayoutSearch, ASlowScriptAndAHostBehindASlowLinkGetNoLayers) {
  const Profile profile = searched_llama(false);
  Cluster cluster = testing::flat(3, 1.25e8);
  cluster.relative_speed = {0.01, 1, 1};
  const Plan plan = search_layouts(search_request(profile, cluster)).plan;
  EXPECT_THAT(plan.stages_of_rank(0), ::testing::IsEmpty());
  EXPECT_EQ(plan.num_used_ranks(), 2);

  const Cluster distant = testing::flat(3, 1e5);
  EXPECT_THAT(search_layouts(search_request(profile, distant)).devices, ::testing::Each(0));
}

TEST(LayoutSearch, CallsOfOneSampleOverlap) {
  const Profile profile = with_samples(searched_llama(true), 1);
  const Cluster cluster = testing::flat(3, 1.25e8);
  const PlanRequest request =
      search_request(profile, cluster, {.calls = 8, .sums_calls = true, .may_overlap_calls = true});
  const SimulatedPlan found = search_layouts(request);
  EXPECT_GT(found.plan.pending_calls, 0);
  EXPECT_GT(best_single_device(request).value_or(found).step_s, 1.5 * found.step_s);
}

TEST(LayoutSearch, ADelayGainsLessThanTheTwoStepsThatItOverlaps) {
  const Profile profile = searched_llama(false);
  const Cluster cluster = testing::flat(8, 1.25e8);
  const PlanRequest delayed = search_request(
      profile, cluster, {.sums_calls = true, .may_overlap_calls = true, .delays = true});
  const PlanRequest exact = search_request(profile, cluster, {.sums_calls = true});
  const SimulatedPlan found = search_layouts(delayed);
  EXPECT_LT(found.step_s, search_layouts(exact).step_s);
  for (const int microbatches : {1, 2, 8}) {
    PlanRequest deep = delayed;
    deep.stages = 8;
    deep.microbatches = microbatches;
    const SimulatedPlan overlapped = search_layouts(deep);
    PlanRanking ranking(exact);
    EXPECT_GE(2 * overlapped.step_s, ranking.simulate(overlapped.plan, overlapped.owners).step_s);
  }
}

// As in VGG-16, the convolutions have the work and the large activations, and the classifier has
// the weights.
TEST(LayoutSearch, OnPipeDreamsLinkSevenHostsShareTheConvolutions) {
  std::vector<testing::Layer> layers;
  layers.reserve(16);
  for (int layer = 0; layer < 13; ++layer) {
    layers.push_back({1.2e-3, 70'000, layer == 12 ? 2304 : 300'000 / (1 + layer)});
  }
  layers.insert(layers.end(),
                {{2e-4, 2'400'000, 4096}, {4e-4, 4'200'000, 4096}, {1e-5, 40'000, 4}});
  const Profile profile = with_samples(testing::chain(layers), 256);
  const Cluster cluster = testing::flat(8, 5.6e6);
  const ScriptCosts script{.inputs = {{.bytes = 2.4e6, .is_streamed = true, .layers = {0}}}};
  EXPECT_EQ(testing::shape(search_layouts(search_request(profile, cluster, script)).plan),
            "13x7 3x1");
}

TEST(LayoutSearch, OfEquallyFastPlansItTakesTheSimplest) {
  const Profile profile = with_samples(searched_llama(true), 256);
  Cluster cluster = testing::flat(3, 1.25e9);
  for (const auto& [speed, hosts] : {std::pair(0.04, 2), std::pair(0.12, 3)}) {
    cluster.relative_speed = {1, 1, speed};
    const Plan plan = search_layouts(search_request(profile, cluster)).plan;
    EXPECT_EQ(plan.num_used_ranks(), hosts);
    EXPECT_EQ(plan.microbatches, 1);
  }
}

TEST(LayoutSearch, PlacedWeightsStayOnEqualHostsAndShiftAwayFromASlowOne) {
  const Profile profile = searched_llama(false, 24);
  Cluster cluster = testing::flat(4, 1.25e7);
  PlanRequest request = search_request(profile, cluster);
  Plan present = search_layouts(request).plan;
  ASSERT_EQ(present.max_replicas(), 1);
  present.weight_owners.clear();
  for (PlanStage& stage : present.stages) {  // an order that a search from nothing never takes
    stage.ranks[0] = std::vector{0, 2, 1, 3}[stage.ranks[0]];
  }
  PlanRequest from_present = search_request(profile, cluster);
  from_present.placement.present = &present;
  EXPECT_EQ(search_layouts(from_present).plan.stages, present.stages);

  cluster.relative_speed = {1, 0.5, 1, 1};
  const SimulatedPlan shifted = search_layouts(from_present);
  const SimulatedPlan anew = search_layouts(request);
  EXPECT_LT(shifted.step_s, 1.05 * anew.step_s);
  EXPECT_GT(move_s(present, shifted.plan, profile, cluster, request.run), 0);
  EXPECT_LT(move_s(present, shifted.plan, profile, cluster, request.run),
            0.6 * move_s(present, anew.plan, profile, cluster, request.run));
}

TEST(LayoutSearch, SixtyFourHostsAreFasterThanEight) {
  const Profile profile = with_samples(searched_llama(false, 64), 256);
  const Cluster few = testing::flat(8, 1.25e8);
  const Cluster many = testing::flat(64, 1.25e8);
  EXPECT_GT(search_layouts(search_request(profile, few)).step_s,
            4 * search_layouts(search_request(profile, many)).step_s);
}

}  // namespace
}  // namespace millrace
