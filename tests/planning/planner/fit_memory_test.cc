// Fitting plans into memory, against exhaustive search and against its own error messages.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <random>

#include "millrace/planning/planner/internal/given_stages.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/planner/ranking.h"
#include "tests/base/caught.h"
#include "tests/planning/planner/planner_testing.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

Profile uneven_profile(uint64_t seed, std::size_t num_layers) {
  std::mt19937_64 random(seed);
  const auto upto = [&random](uint64_t n) { return static_cast<int64_t>(1 + random() % n); };
  Profile profile = testing::chain(std::vector<testing::Layer>(num_layers));
  profile.samples_per_microbatch = 4;
  for (LayerProfile& layer : profile.layers) {
    layer.forward_s = 1e-3 * static_cast<double>(upto(20));
    layer.input_gradient_s = layer.forward_s;
    layer.weight_gradient_s = layer.forward_s;
    layer.fixed_share = 0.1;
    layer.output_bytes = 48 * upto(5'000);
    layer.stash_bytes = 48 * upto(seed % 2 == 0 ? 50'000 : 500'000);
    layer.parameter_bytes = 48 * upto(50'000);
  }
  return profile;
}

PlanRequest adam_request(const Profile& profile, const Cluster& cluster) {
  PlanRequest request{profile, cluster, cluster.num_devices(), {}, {}, false};
  request.schedule = "1f1b";
  request.rule = "bsp";
  request.run.optimizer_buffers = 2;
  return request;
}

struct Outcome {
  double step_s = 0;
  int64_t peak_bytes = 0;
};

Outcome outcome_of(const Plan& plan, const PlanRequest& request) {
  const Simulation simulation = simulate_plan(plan, request.profile, request.cluster,
                                              request.profile.samples_per_microbatch, request.run);
  return {simulation.step_s,
          std::ranges::max(memory_by_rank(simulation), {}, &MemoryUse::total).total()};
}

// Every cut into equally replicated stages, under every setting.
std::vector<Outcome> all_outcomes(const PlanRequest& request) {
  const auto num_layers = static_cast<int>(request.profile.layers.size());
  std::vector<Outcome> outcomes;
  for (unsigned cuts = 0; cuts < 1U << (num_layers - 1); ++cuts) {
    std::vector<int> ends;
    for (int end = 1; end <= num_layers; ++end) {
      if (end == num_layers || (cuts >> (end - 1) & 1) != 0) {
        ends.push_back(end);
      }
    }
    for (int replicas = 1; replicas * std::ssize(ends) <= request.workers; ++replicas) {
      Plan plan = internal::plan_of_runs(request.profile, ends, std::vector(ends.size(), replicas));
      plan.workers = request.workers;
      for (; plan.microbatches * replicas <= request.profile.samples_per_microbatch;
           ++plan.microbatches) {
        for (int setting = 0; setting < (replicas > 1 ? 12 : 3); ++setting) {
          plan.recompute = static_cast<Recompute>(setting % 3);
          plan.shard = static_cast<Shard>(setting / 3);
          outcomes.push_back(outcome_of(plan, request));
        }
      }
    }
  }
  return outcomes;
}

Plan fitted_one(const PlanRequest& request) {
  return fit_memory(make_plan("one", request), request, true);
}

int64_t needed_bytes(const Error& error) {
  const std::string key = "memory_bytes = ";
  const std::size_t at = error.message().find(key);
  EXPECT_NE(at, std::string::npos) << error.message();
  return std::stoll(error.message().substr(at + key.size()));
}

// The search is a heuristic: one of these 18 plans is 0.8% slower than the optimum.
TEST(FitMemory, AgreesWithExhaustiveSearch) {
  for (uint64_t seed = 1; seed <= 6; ++seed) {
    SCOPED_TRACE(seed);
    const Profile profile = uneven_profile(seed, 6);
    Cluster cluster = testing::flat(4, seed % 3 == 0 ? 1e8 : 1e9);
    const PlanRequest request = adam_request(profile, cluster);
    const std::vector<Outcome> outcomes = all_outcomes(request);
    const int64_t least = std::ranges::min(outcomes, {}, &Outcome::peak_bytes).peak_bytes;
    cluster.memory_bytes = static_cast<double>(least - 1);
    EXPECT_EQ(needed_bytes(caught([&] { fitted_one(request); })), least);
    for (const int64_t limit : {least, least * 5 / 4, least * 2}) {
      cluster.memory_bytes = static_cast<double>(limit);
      double fastest_s = 1e9;
      for (const Outcome& outcome : outcomes) {
        fastest_s = outcome.peak_bytes <= limit ? std::min(fastest_s, outcome.step_s) : fastest_s;
      }
      const Outcome found = outcome_of(fitted_one(request), request);
      EXPECT_LE(found.peak_bytes, limit);
      EXPECT_LE(found.step_s, (1 + kEquallyFast) * fastest_s) << limit;
    }
  }
}

TEST(FitMemory, AutoSucceedsWithTheMemoryThatItAsksForAndNotWithLess) {
  const Profile profile = uneven_profile(7, 8);
  Cluster cluster = testing::flat(4, 1e9);
  PlanRequest request = adam_request(profile, cluster);
  for (const bool any_schedule : {false, true}) {
    request.schedule = any_schedule ? std::nullopt : request.schedule;
    cluster.memory_bytes = 1000;
    const int64_t least = needed_bytes(caught([&] { make_plan("auto", request); }));
    cluster.memory_bytes = static_cast<double>(least);
    EXPECT_EQ(outcome_of(make_plan("auto", request), request).peak_bytes, least);
    cluster.memory_bytes -= 1;
    EXPECT_EQ(needed_bytes(caught([&] { make_plan("auto", request); })), least);
  }
}

// Four layers of 1 MB, which take 16 MB under Adam.
Profile weights_only() {
  Profile profile = testing::chain(std::vector<testing::Layer>(4, {1, 1'000'000, 8}));
  profile.samples_per_microbatch = 4;
  return profile;
}

TEST(FitMemory, APlanThatFitsStaysAsItIs) {
  const Profile profile = weights_only();
  const Cluster cluster = testing::flat(4, 1e9);
  const PlanRequest request = adam_request(profile, cluster);
  EXPECT_EQ(fitted_one(request), make_plan("one", request));
}

TEST(FitMemory, ShardsUnlessTheRequestForbidsIt) {
  const Profile profile = weights_only();
  Cluster cluster = testing::flat(4, 1e9);
  cluster.memory_bytes = 11e6;
  PlanRequest request = adam_request(profile, cluster);
  const Plan replicated = make_plan("data-parallel", request);
  const Plan plan = fit_memory(replicated, request, false);
  EXPECT_EQ(plan.stages, replicated.stages);
  EXPECT_NE(plan.shard, Shard::kNothing);
  request.stages = 1;
  EXPECT_NE(make_plan("auto", request).shard, Shard::kNothing);
  request.shard = Shard::kNothing;
  const Error error = caught([&] { make_plan("auto", request); });
  EXPECT_EQ(needed_bytes(error), 16'000'000);
  EXPECT_THAT(error.message(), HasSubstr("other settings fit"));
}

TEST(FitMemory, NamesTheWorkersThatWouldDo) {
  const Profile profile = weights_only();
  Cluster cluster = testing::flat(1, 1e9);
  cluster.memory_bytes = 4.1e6;
  EXPECT_THAT(caught([&] { fitted_one(adam_request(profile, cluster)); }).message(),
              HasSubstr("4 workers with 4.1 MB each would do"));
}

TEST(FitMemory, ALargerDeviceTakesMoreLayers) {
  const Profile profile = weights_only();
  Cluster cluster = testing::flat(2, 1e9);
  cluster.set_memory({4.1e6, 12.1e6});
  PlanRequest request = adam_request(profile, cluster);
  request.stages = 2;
  EXPECT_EQ(testing::shape(make_plan("auto", request)), "1x1 3x1");
}

// A profile counts a tied weight with every layer that uses it.
TEST(FitMemory, CountsATiedWeightOncePerStage) {
  const Profile profile = weights_only();
  const Cluster cluster = testing::flat(2, 1e6);
  PlanRequest request = adam_request(profile, cluster);
  const Plan pipeline = make_plan("equal-layers", request);
  const Outcome untied = outcome_of(pipeline, request);
  request.run.ties = {{"l0", "weight", "l2", 500'000}, {"l0", "weight", "l3", 500'000}};
  const Outcome tied = outcome_of(pipeline, request);
  EXPECT_EQ(tied.peak_bytes, untied.peak_bytes) << "the first stage is unchanged";
  EXPECT_NEAR(tied.step_s, untied.step_s + 0.5, 1e-9);
  EXPECT_EQ(outcome_of(make_plan("one", request), request).peak_bytes, 12'000'000);
}

}  // namespace
}  // namespace millrace
