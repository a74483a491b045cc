// Plans whose stages have different tensor-parallel degrees: their form, messages and times.
#include <gmock/gmock.h>

#include <set>
#include <tuple>

#include "millrace/base/error.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/schedule/split.h"
#include "millrace/planning/sim/simulate.h"

namespace millrace {
namespace {

// Degrees 2, 3 and 1, with 2, 1 and 2 replicas.
Plan plan_of_three_degrees() {
  Plan plan;
  plan.workers = 9;
  plan.split_parts = 3;
  plan.stages = {{{"a"}, {3, 4, 5, 6}, 2}, {{"b"}, {0, 1, 2}}, {{"c"}, {7, 8}, 1}};
  return plan;
}

TEST(MixedDegrees, AreReadBackAndChecked) {
  Plan plan = plan_of_three_degrees();
  const auto reread = [&plan] { return plan_from(parse_json(to_json(to_value(plan)), "plan")); };
  EXPECT_TRUE(reread().stages == plan.stages);
  EXPECT_EQ(plan.max_replicas(), 2);
  plan.stages[0].split_parts = 4;
  EXPECT_THAT(reread, ::testing::ThrowsMessage<Error>(::testing::HasSubstr("largest degree")));
  plan = plan_of_three_degrees();
  plan.stages[2].ranks.push_back(1);
  EXPECT_THAT(reread, ::testing::ThrowsMessage<Error>(::testing::HasSubstr("its own ranks")));
}

TEST(MixedDegrees, EveryReceiveHasOneSend) {
  const Plan plan = plan_of_three_degrees();
  const LoweredSchedule lowered = lower(make_schedule("1f1b", schedule_config(plan)), plan, 1);
  std::multiset<std::tuple<int, int, int64_t>> sent;  // from, to, microbatch
  std::multiset<std::tuple<int, int, int64_t>> received;
  for (int rank = 0; rank < plan.workers; ++rank) {
    const SendRoutes routes = send_routes(lowered, rank);
    for (const Action& action : lowered.ranks[rank]) {
      if (is_receive(action.kind)) {
        received.emplace(action.peer, rank, action.first);
      } else if (is_send(action.kind)) {
        for (const int receiver : routes.at(action.peer)) {
          sent.emplace(rank, receiver, action.first);
        }
      }
    }
  }
  EXPECT_EQ(sent, received);
  // Each of two microbatches reaches 3 + 1 shards forwards, and 3 + 2 backwards.
  EXPECT_EQ(received.size(), 18U);
}

TEST(MixedDegrees, DivideEachStageByItsOwn) {
  Profile profile;
  profile.samples_per_microbatch = 2;
  for (const char* name : {"a", "b", "c"}) {
    LayerProfile& layer = profile.layers.emplace_back();
    layer.name = name;
    layer.forward_s = 12;
    layer.parameter_bytes = 1200;
    layer.most_parts = 8;
  }
  make_chain(profile);
  const Simulation simulation = simulate_plan(plan_of_three_degrees(), profile, free_cluster(9), 2);
  // A sample takes 3, 2 and 6 s, and the second waits 2 s for the middle stage.
  EXPECT_NEAR(simulation.step_s, 13, 1e-6);
  EXPECT_NEAR(simulation.bubble_fraction, 1 - 36.0 / (9 * 13), 1e-6);
  EXPECT_EQ(simulation.ranks[6].memory.weight_bytes, 600);
  EXPECT_EQ(simulation.ranks[2].memory.weight_bytes, 400);
  EXPECT_EQ(simulation.ranks[8].memory.weight_bytes, 1200);
}

}  // namespace
}  // namespace millrace
