// Stale gradients under downpour, in virtual time, where a gradient takes one second. The loss per
// weight, w^2 / 20 + w^4 / 4, is built so that they overshoot at the start and not later. That says
// nothing about a warm start on a network, which `bench/papers gpu_asgd` measures.
#include <gtest/gtest.h>

#include "tests/planning/rule/rule_world.h"

namespace millrace {
namespace {

double quartic_loss(const Values& weights) {
  double loss = 0;
  for (const double w : weights) {
    loss += w * w / 20 + w * w * w * w / 4;
  }
  return loss;
}

Values cold_weights() { return {3, -2.5, 2, -1}; }

// The server's weights after each client has made `updates` updates, which takes as many seconds.
Values train_clients(const Values& start, int clients, int n_sync, int64_t updates) {
  WorldConfig config;
  config.num_members = clients;
  config.initial = start;
  config.lr = 0.05;
  config.order = Order::kTimed;
  config.gradient = [](int, int64_t, const Values& weights) {
    Values gradient;
    for (const double w : weights) {
      gradient.push_back(w / 10 + w * w * w);
    }
    return gradient;
  };
  Value options = Value::map();
  options.set("n_fetch", Value::of(n_sync));
  options.set("n_push", Value::of(n_sync));
  RuleWorld world("downpour", options, config);
  world.run(updates);
  EXPECT_EQ(world.now_s(0), static_cast<double>(updates));
  return world.settled();
}

Values warm_weights() { return train_clients(cold_weights(), 1, 1, 100); }

TEST(DownpourWarmStart, MoreClientsReachTheTargetLossSooner) {
  const Values warm = warm_weights();
  const double target = quartic_loss(train_clients(warm, 1, 4, 400));
  EXPECT_LT(quartic_loss(train_clients(warm, 2, 4, 250)), target) << "1.6 times as fast";
  EXPECT_LT(quartic_loss(train_clients(warm, 4, 4, 160)), target) << "2.5 times as fast";
}

TEST(DownpourWarmStart, ClientsThatConvergeFromAWarmStartDivergeFromAColdOne) {
  const Values warm = warm_weights();
  EXPECT_LT(quartic_loss(train_clients(warm, 4, 4, 12)), quartic_loss(warm));
  EXPECT_GT(quartic_loss(train_clients(cold_weights(), 4, 4, 12)), quartic_loss(cold_weights()));
}

TEST(DownpourWarmStart, RareExchangesEventuallyHurt) {
  const auto loss_with = [](int n_sync) {
    return quartic_loss(train_clients(warm_weights(), 4, n_sync, 600));
  };
  EXPECT_LT(loss_with(10), 1e-10);
  EXPECT_GT(loss_with(300), 1e-4);
}

}  // namespace
}  // namespace millrace
