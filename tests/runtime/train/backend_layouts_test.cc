// Four processes on a c10d backend train as one rank does: over Gloo, and on the test device over a
// mock whose calls block and match by order, like NCCL's.
#include <gtest/gtest.h>

#include <map>
#include <string>
#include <vector>

#include "millrace/runtime/train/session.h"
#include "tests/comm/joined/joined_testing.h"
#include "tests/comm/joined/mock_backend.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/test_device.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

std::map<std::string, Plan> plans_for_four_processes(const Model& model) {
  std::map<std::string, Plan> plans;
  plans["pipeline"] = testing::plan_of(model, {2, 2, 2, 1}, 1, "1f1b", 6);
  plans["buckets"] = testing::plan_of(model, {3, 4}, 2, "1f1b", 3);
  plans["zero-1"] = plans["buckets"];
  plans["tensor"] = plans["buckets"];
  plans["buckets"].bucket_bytes = 256;
  plans["zero-1"].shard = Shard::kZero1;
  plans["tensor"].split_parts = 2;
  plans["zero-3"] = testing::plan_of(model, {7}, 4, "1f1b", 2);
  plans["zero-3"].shard = Shard::kZero3;
  return plans;
}

// The last step has one sample, so most of its microbatches are empty.
std::map<std::string, at::Tensor> state_after_three_steps(const Model& model, const Plan& plan,
                                                          World* world, const std::string& device) {
  const testing::TensorData data = testing::mlp4_data(25);
  TrainConfig config = testing::config_of(12, 0.05);
  config.device = device;
  Session session({.model = &model, .world = world, .plan = plan, .policy = "", .train = config});
  const SampleOrder order(data.size(), config.batch, 1);
  EXPECT_EQ(session.train(data, order, 0, 0, 3, {}), 3);
  EXPECT_EQ(session.evaluator().evaluate(data, 7).samples, data.size());
  return testing::state_of(session);
}

void expect_result_of_one_rank(const Model& model, const Plan& plan, Worlds worlds,
                               const std::string& device) {
  std::vector<std::map<std::string, at::Tensor>> states(worlds.size());
  const auto errors = run_ranks(plan.workers, [&](int process) {
    const auto p = static_cast<std::size_t>(process);
    states[p] = state_after_three_steps(model, plan, worlds[p].get(), device);
  });
  close_all(worlds);
  ASSERT_EQ(thrown(errors), "");
  const Plan alone = testing::plan_of(model, {7}, 1, "1f1b");
  for (const auto& [name, tensor] : state_after_three_steps(model, alone, nullptr, "cpu")) {
    // float64 sums in another order.
    EXPECT_LE(testing::max_difference(states[0].at(name), tensor), 1e-12) << name;
  }
  if (device == "cpu" && plan.max_replicas() <= 2) {  // a sum of two terms has one result
    for (const auto& [name, tensor] : state_after_three_steps(model, plan, nullptr, device)) {
      EXPECT_TRUE(states[0].at(name).equal(tensor)) << name << " differs from that of threads";
    }
  }
}

TEST(BackendLayouts, TrainAsOneRankOverGloo) {
  const Model model = testing::mlp4();
  for (const auto& [name, plan] : plans_for_four_processes(model)) {
    SCOPED_TRACE(name);
    expect_result_of_one_rank(model, plan, backend_worlds(4, 30), "cpu");
  }
}

TEST(BackendLayouts, APipelineTrainsOnGroupedGlooMessages) {
  const Model model = testing::mlp4();
  expect_result_of_one_rank(model, plans_for_four_processes(model).at("pipeline"),
                            worlds_with_gloo_for_nccl(4), "cpu");
}

TEST(BackendLayouts, TrainAsOneRankOverABlockingDeviceBackend) {
  const Model model = testing::mlp4();
  for (const auto& [name, plan] : plans_for_four_processes(model)) {
    SCOPED_TRACE(name);
    MockNetwork network;
    expect_result_of_one_rank(model, plan, mock_worlds(network, 4, 30),
                              at::Device(testing::test_device().type()).str());
  }
}

}  // namespace
}  // namespace millrace
