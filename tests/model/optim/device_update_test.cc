// Each optimizer on a device against its CPU loop.
#include <ATen/ops/arange.h>
#include <ATen/ops/full.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <memory>
#include <string>
#include <vector>

#include "millrace/model/device.h"
#include "millrace/model/optim/clip.h"
#include "millrace/model/optim/optimizer.h"
#include "tests/support/simulated_gpu.h"

namespace millrace {
namespace {

using UpdateOnADevice = ::millrace::testing::OnSimulatedGpus;

std::map<std::string, int64_t> update_calls;  // the operators that updates have run on a GPU

at::Tensor wave(int64_t elements, double frequency, at::ScalarType dtype) {
  return at::arange(elements, at::kDouble).add(1).mul(frequency).sin().to(dtype);
}

struct UpdateCase {
  TrainConfig config;
  FlatLayout layout{48, {0, 16, 32}, at::kDouble, {"a", "b", "c"}};
  std::vector<int64_t> whole_offsets{0, 16, 32};
  int64_t whole_elements = 48;
  bool delta_only = false;
  int steps = 5;
};

// The target, the gradient and the state after the steps, on the host.
Tensors updated_on(at::Device device, UpdateCase test) {
  const at::ScalarType dtype = test.layout.store.dtype();
  test.layout.store = ParameterStore(dtype, device);
  const std::unique_ptr<Optimizer> optimizer = make_optimizer(test.config, test.layout);
  const at::Tensor current = wave(test.whole_elements, 0.7, dtype).to(device);
  at::Tensor target = test.delta_only ? current.clone() : current;
  at::Tensor gradient;
  for (int step = 0; step < test.steps; ++step) {
    gradient = wave(test.layout.elements, 1.3 + step, dtype).to(device);
    testing::take_gpu_events();
    optimizer->update(current, target, gradient,
                      {.samples = 3, .lr = 0.1, .clip = 0.5, .delta_only = test.delta_only},
                      test.whole_offsets);
    const testing::GpuEvents traffic = testing::take_gpu_events();
    EXPECT_EQ(traffic.to_device + traffic.to_host, 0);
    for (const auto& [name, count] : traffic.calls) {
      update_calls[name] += count;
    }
  }
  Tensors results = {on_host(target), on_host(gradient)};
  for (const OptimizerBuffer& buffer : optimizer->state()) {
    EXPECT_EQ(buffer.tensor.device(), device) << buffer.name;
    results.push_back(on_host(buffer.tensor));
  }
  return results;
}

// The two forms round in different places.
void expect_same_update(const UpdateCase& test) {
  const double tolerance = test.layout.store.dtype() == at::kDouble ? 1e-13 : 1e-5;
  const Tensors expected = updated_on(at::kCPU, test);
  const Tensors found = updated_on(testing::simulated_gpu(1), test);
  ASSERT_EQ(found.size(), expected.size());
  for (std::size_t i = 0; i < found.size(); ++i) {
    const double scale = std::max(1.0, expected[i].abs().max().item<double>());
    EXPECT_LE(found[i].sub(expected[i]).abs().max().item<double>(), tolerance * scale)
        << test.config.optimizer << ", tensor " << i;
  }
}

std::vector<TrainConfig> all_variants() {
  std::vector<TrainConfig> configs;
  for (const OptimizerEntry& entry : optimizers()) {
    TrainConfig config;
    config.optimizer = entry.name;
    configs.push_back(config);
    config.weight_decay = 0.1;
    if (entry.name == "sgd" || entry.name == "rmsprop") {
      config.momentum = 0.9;
      configs.push_back(config);
      (entry.name == "sgd" ? config.nesterov : config.centered) = true;
    }
    configs.push_back(config);
  }
  return configs;
}

TEST_F(UpdateOnADevice, EveryOptimizerFollowsItsFusedLoop) {
  for (const TrainConfig& config : all_variants()) {
    UpdateCase test{config};
    expect_same_update(test);
    test.delta_only = true;
    expect_same_update(test);
    test.delta_only = false;
    test.layout.store = at::kFloat;
    expect_same_update(test);
  }
}

TEST_F(UpdateOnADevice, KeepsGroupsAndShardsApart) {
  UpdateCase test{};
  test.config.optimizer = "adamw";
  ParameterGroup group;
  group.parameters = {"c"};
  group.settings.weight_decay = 0.5;
  test.config.groups = {group};
  expect_same_update(test);
  test.whole_offsets = {16, 64, 80};
  test.whole_elements = 112;
  expect_same_update(test);
}

TEST_F(UpdateOnADevice, TakesALargeBufferInWindows) {
  const int64_t elements = kDeviceWindowElements + 32;
  UpdateCase test{.config = {},
                  .layout = {elements, {0}, at::kFloat},
                  .whole_offsets = {0},
                  .whole_elements = elements,
                  .steps = 1};
  test.config.momentum = 0.9;
  test.delta_only = true;  // the fused kernels need no windows
  expect_same_update(test);
}

TEST_F(UpdateOnADevice, TakesOneFusedCallPerGroup) {
  for (const std::string name : {"sgd", "adam", "adamw"}) {
    UpdateCase test{};
    test.config.optimizer = name;
    test.layout.store = at::kFloat;
    ParameterGroup group;
    group.parameters = {"b"};
    group.settings.weight_decay = 0.5;
    test.config.groups = {group};
    update_calls.clear();
    expect_same_update(test);
    EXPECT_EQ(update_calls["aten::_fused_" + name + "_"], 2 * test.steps) << name;
    EXPECT_EQ(update_calls["aten::mul"] + update_calls["aten::div"] + update_calls["aten::add"], 0);
  }
}

TEST_F(UpdateOnADevice, AFlagOnTheDeviceSkipsIt) {
  const at::Device device = testing::simulated_gpu();
  const at::Tensor initial = wave(16, 0.7, at::kFloat);
  int num_tested = 0;
  for (const TrainConfig& config : all_variants()) {
    const std::unique_ptr<Optimizer> optimizer =
        make_optimizer(config, {16, {0}, ParameterStore(at::kFloat, device)});
    if (!optimizer->skips_on_device()) {
      continue;
    }
    SCOPED_TRACE(config.optimizer);
    ++num_tested;
    for (const bool skips : {true, false}) {
      const at::Tensor current = initial.to(device);
      at::Tensor target = current.neg();
      at::Tensor gradient = wave(16, 1.3, at::kFloat).to(device);
      const at::Tensor flag = at::full({}, skips ? 1.0 : 0.0, current.options());
      testing::take_gpu_events();
      optimizer->update(current, target, gradient, {.samples = 3, .lr = 0.1, .found_inf = flag});
      EXPECT_EQ(testing::take_gpu_events().host_waits, 0);
      EXPECT_TRUE(current.cpu().equal(initial));
      EXPECT_EQ(target.cpu().equal(initial), skips);
      EXPECT_FALSE(gradient.cpu().any().item<bool>());
      for (const OptimizerBuffer& buffer : optimizer->state()) {
        EXPECT_NE(buffer.tensor.cpu().any().item<bool>(), skips) << buffer.name;
      }
    }
  }
  EXPECT_EQ(num_tested, 7);  // three of sgd, and two each of adam and adamw
}

TEST_F(UpdateOnADevice, TheNormOfSeveralPartsIsOneScalar) {
  const Tensors parts = {wave(100, 0.3, at::kFloat).mul(1e30), wave(0, 1, at::kFloat),
                         wave(7, 0.9, at::kFloat).mul(1e30)};
  Tensors there;
  for (const at::Tensor& part : parts) {
    there.push_back(part.to(testing::simulated_gpu()));
  }
  testing::take_gpu_events();
  EXPECT_NEAR(squared_norm(there) / squared_norm(parts), 1, 1e-14);
  EXPECT_EQ(testing::take_gpu_events().to_host, 8);
}

}  // namespace
}  // namespace millrace
