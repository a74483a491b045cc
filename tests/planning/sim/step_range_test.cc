#include "millrace/planning/sim/step_range.h"

#include <gtest/gtest.h>

#include "tests/planning/sim/sim_testing.h"

namespace millrace {
namespace {

// Two equal stages under GPipe: four microbatches take 4 + 2 - 1 times a stage's passes.
TEST(StepRange, EndsWhereEveryPassIsSlowerByItsInterquartileRange) {
  Plan plan = testing::replicated(2, 1, "gpipe", 4);
  Profile profile;
  for (PlanStage& stage : plan.stages) {
    LayerProfile& layer = profile.layers.emplace_back();
    layer.name = "layer" + std::to_string(profile.layers.size());
    layer.forward_s = layer.input_gradient_s = layer.weight_gradient_s = 1;
    stage.layers = {layer.name};
  }
  make_chain(profile);
  const Cluster cluster = free_cluster(2);
  EXPECT_EQ(simulate_slow_step_s(plan, profile, cluster, 4), 0);

  for (LayerProfile& layer : profile.layers) {
    layer.forward_spread_s = 0.25;
    layer.input_gradient_spread_s = layer.weight_gradient_spread_s = 0.125;
  }
  EXPECT_NEAR(simulate_plan(plan, profile, cluster, 4).step_s, 5 * 3, 1e-9);
  EXPECT_NEAR(simulate_slow_step_s(plan, profile, cluster, 4), 5 * 4, 1e-9);
  EXPECT_NEAR(simulate_slow_step_s(plan, with_samples(profile, 2), cluster, 4), 5 * 4, 1e-9)
      << "spreads scale with the samples";
}

}  // namespace
}  // namespace millrace
