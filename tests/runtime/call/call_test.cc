#include "millrace/runtime/call/call.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/full.h>
#include <fmt/format.h>
#include <gmock/gmock.h>

#include <chrono>
#include <future>
#include <optional>
#include <string>

#include "millrace/base/text.h"
#include "millrace/comm/inproc/inproc.h"
#include "millrace/model/convert/called_model.h"
#include "millrace/runtime/call/accumulator.h"
#include "millrace/runtime/call/runner.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;

constexpr int kLayers = 4;
constexpr int kLookupLayer = 2;
constexpr int kRanks = 4;
constexpr int64_t kWidth = 4;
constexpr int64_t kTableRows = 5;
constexpr double kTimeoutS = 60;
// float64 sums of a few dozen terms near 1, in another order than autograd's.
constexpr double kTolerance = 1e-12;

// The last layer is tied to the first.
std::string weight_of(int layer) { return fmt::format("w{}", layer % (kLayers - 1)); }

// h = tanh(h @ w + x), where the first h is x. kLookupLayer adds table[ids] in place of x.
std::string layer_json(int layer, bool mixes_samples) {
  const bool looks_up = layer == kLookupLayer;
  const char* gradients = looks_up ? R"("dh", null)" : R"("dh", "g")";
  return fmt::format(
      R"({{"name": "l{0}", "parameters": ["{1}"], "buffers": [], "mixes_samples": {2},
      "outputs": [{{"dtype": "float64", "shape": ["B", 4], "gradient": true}}],
      "forward": {{"outputs": ["y"], "nodes": [{3}
        {{"op": "aten::mm", "args": [{{"value": "{4}"}}, {{"value": "tensor.{1}"}}], "outputs": ["m"]}},
        {{"op": "aten::add.Tensor", "args": [{{"value": "m"}}, {{"value": "{5}"}}], "outputs": ["s"]}},
        {{"op": "aten::tanh", "args": [{{"value": "s"}}], "outputs": ["y"]}}]}},
      "input_gradient": {{"outputs": [{6}], "nodes": [
        {{"op": "aten::tanh_backward", "args": [{{"value": "gradient.0"}}, {{"value": "y"}}], "outputs": ["g"]}},
        {{"op": "aten::t", "args": [{{"value": "tensor.{1}"}}], "outputs": ["wt"]}},
        {{"op": "aten::mm", "args": [{{"value": "g"}}, {{"value": "wt"}}], "outputs": ["dh"]}},
        {{"op": "aten::add.Tensor", "args": [{{"value": "dh"}}, {{"value": "g"}}], "outputs": ["dx"]}}]}},
      "weight_gradient": {{"outputs": ["dw"], "nodes": [
        {{"op": "aten::t", "args": [{{"value": "{4}"}}], "outputs": ["ht"]}},
        {{"op": "aten::mm", "args": [{{"value": "ht"}}, {{"value": "g"}}], "outputs": ["dw"]}}]}}}})",
      layer, weight_of(layer), mixes_samples,
      looks_up ? R"({"op": "aten::index_select", "outputs": ["row"],
                     "args": [{"value": "tensor.table"}, 0, {"value": "input.1"}]},)"
               : "",
      layer == 0 ? "input.0" : "previous.0", looks_up ? "row" : "input.0",
      layer == 0 ? R"("dx")" : gradients);
}

at::Tensor wave(int64_t rows, double frequency) {
  return at::arange(rows * kWidth, at::kDouble).mul(frequency).sin().view({rows, kWidth});
}

StateDict model_tensors(double frequency = 1) {
  return {{"w0", wave(kWidth, 0.7 * frequency)},
          {"w1", wave(kWidth, 1.1 * frequency)},
          {"w2", wave(kWidth, 1.9 * frequency)},
          {"table", wave(kTableRows, 2.3 * frequency)}};
}

Tensors inputs_of(int64_t samples) {
  return {wave(samples, 0.37), at::arange(samples, at::kLong).remainder(kTableRows)};
}

Model chain_model(bool mixes_samples = false, const std::string& whole_batch = "") {
  std::vector<std::string> layers;
  for (int layer = 0; layer < kLayers; ++layer) {
    layers.push_back(layer_json(layer, mixes_samples));
  }
  std::vector<std::string> tensors;
  for (const auto& [name, tensor] : model_tensors()) {
    tensors.push_back(fmt::format(
        R"({{"name": "{}", "kind": "{}", "dtype": "float64", "shape": [{}, 4], "state_names": []}})",
        name, name == "table" ? "constant" : "parameter", tensor.size(0)));
  }
  const std::string manifest = fmt::format(
      R"({{"artifact": "model", "version": 1, "name": "chain", "dtype": "float64",
      "purpose": "train", "example": {{}}, "guards": [], "whole_batch": "{}",
      "inputs": [{{"name": "x", "dtype": "float64", "shape": ["B", 4]}},
                 {{"name": "ids", "dtype": "int64", "shape": ["B"]}}],
      "tensors": [{}], "layers": [{}]}})",
      whole_batch, join(tensors, ","), join(layers, ","));
  return called_model(parse_json(manifest, "model.json"), model_tensors(), {0});
}

// The stages get equal numbers of layers.
Plan plan_of(const std::string& schedule, const std::vector<std::vector<int>>& ranks_of_stages,
             int microbatches) {
  Plan plan;
  plan.schedule = schedule;
  plan.microbatches = microbatches;
  plan.workers = kRanks;
  for (const std::vector<int>& ranks : ranks_of_stages) {
    plan.stages.push_back({{}, ranks});
  }
  for (int layer = 0; layer < kLayers; ++layer) {
    plan.stages[layer * plan.num_stages() / kLayers].layers.push_back(fmt::format("l{}", layer));
  }
  return plan;
}

std::vector<Plan> layouts() {
  return {plan_of("gpipe", {{0}}, 3),
          plan_of("gpipe", {{0, 1, 2}}, 2),
          plan_of("gpipe", {{0}, {1}}, 4),
          plan_of("1f1b", {{0}, {1}, {2}, {3}}, 5),
          plan_of("1f1b", {{0, 1}, {2, 3}}, 2),
          plan_of("1f1b", {{0, 1}, {2}}, 2),
          plan_of("zb-h1", {{0}, {1}}, 4),
          plan_of("2bp-gpipe", {{0}, {1}}, 3),
          plan_of("1f1b-interleaved", {{0}, {1}, {0}, {1}}, 4),
          plan_of("zb-v", {{0}, {1}, {1}, {0}}, 4)};
}

std::string layout_text(const Plan& plan) {
  return fmt::format("{}: {} stages on {} ranks, recompute {}", plan.schedule, plan.num_stages(),
                     plan.num_used_ranks(), to_string(plan.recompute));
}

std::vector<int64_t> sizes_of(const Call& call) {
  std::vector<int64_t> sizes;
  for (const Call::Microbatch& microbatch : call.microbatches) {
    sizes.push_back(microbatch.samples);
  }
  return sizes;
}

at::Tensor output_gradient(int64_t samples) { return wave(samples, 0.53); }

std::vector<Tensors> seeds_of(const Call& call) {
  const Call::Microbatch& last = call.microbatches.back();
  const at::Tensor whole = output_gradient(last.first + last.samples);
  std::vector<Tensors> seeds;
  for (const at::Tensor& rows : whole.split_with_sizes(sizes_of(call))) {
    seeds.push_back({rows});
  }
  return seeds;
}

// The output "y", the input's gradient "x", and the weights' gradients.
StateDict autograd_values(const StateDict& tensors, const Tensors& inputs) {
  StateDict leaves{{"x", inputs[0].clone().requires_grad_()}};
  at::Tensor h = leaves.at("x");
  for (int layer = 0; layer < kLayers; ++layer) {
    const std::string name = weight_of(layer);
    leaves.try_emplace(name, tensors.at(name).clone().requires_grad_());
    const at::Tensor rows = tensors.at("table").index_select(0, inputs[1]);
    h = h.mm(leaves.at(name)).add(layer == kLookupLayer ? rows : leaves.at("x")).tanh();
  }
  h.backward(output_gradient(h.size(0)));
  StateDict values{{"y", h.detach()}};
  for (const auto& [name, leaf] : leaves) {
    values[name] = leaf.grad();
  }
  return values;
}

StateDict values_of(const CallResult& forward, const CallResult& backward) {
  StateDict values = backward.weight_gradients;
  Tensors outputs;
  for (const auto& [microbatch, tensors] : forward.outputs) {
    outputs.push_back(tensors.at(0));
  }
  Tensors gradients;
  for (const auto& [key, gradient] : backward.input_gradients) {
    gradients.push_back(gradient);
  }
  values["y"] = at::cat(outputs);
  values["x"] = at::cat(gradients);
  return values;
}

void expect_same_values(const StateDict& found, const StateDict& expected, double tolerance) {
  ASSERT_EQ(found.size(), expected.size());
  for (const auto& [name, tensor] : expected) {
    ASSERT_EQ(found.at(name).sizes(), tensor.sizes()) << name;
    EXPECT_LE(found.at(name).sub(tensor).abs().max().item<double>(), tolerance) << name;
  }
}

class Calls : public ::testing::Test {
 protected:
  std::shared_ptr<CallProgram> load(const Plan& plan, Model model = chain_model()) {
    return std::make_shared<CallProgram>(std::move(model), plan, world_.local_ranks());
  }
  CallResult run(Call& call, CallPhase phase) { return runner_.run(call, phase, seeds_of(call)); }
  StateDict run_whole(Call& call, bool at_once) {
    const CallResult first = run(call, at_once ? CallPhase::kBoth : CallPhase::kForward);
    return values_of(first, at_once ? first : run(call, CallPhase::kBackward));
  }
  void expect_no_messages_left() const {
    for (int rank = 0; rank < kRanks; ++rank) {
      EXPECT_EQ(world_.held(rank), 0U) << "rank " << rank;
    }
  }

 private:
  InprocWorld world_{kRanks, kTimeoutS};
  CallRunner runner_{world_};
};

TEST_F(Calls, AProgramDividesTheMicrobatchesAmongAStagesReplicas) {
  const auto program = load(plan_of("1f1b", {{0, 1}, {2}}, 2));
  EXPECT_EQ(program->num_microbatches(), 4);
  EXPECT_THAT(program->ranks(), ElementsAre(0, 1, 2));
  std::set<int64_t> first = program->stages_of(0).at(0).microbatches;
  EXPECT_EQ(first.size(), 2U);
  first.merge(std::set(program->stages_of(1).at(0).microbatches));
  EXPECT_THAT(first, ElementsAre(0, 1, 2, 3));
  EXPECT_EQ(program->stages_of(2).at(1).microbatches, first);
}

TEST_F(Calls, AProgramRefusesPlansThatMustOwnTheWeights) {
  Plan sharded = plan_of("1f1b", {{0, 1}}, 1);
  sharded.shard = Shard::kZero1;
  for (const Plan& plan : {plan_of("pipedream", {{0}, {1}}, 1), sharded}) {
    const Error error = caught([&] { load(plan); });
    EXPECT_EQ(error.code(), ErrorCode::kUnsupported);
    EXPECT_THAT(error.message(), HasSubstr("need Trainer"));
  }
}

// 13 samples divide evenly in no layout, and 2 leave microbatches and whole replicas empty.
TEST_F(Calls, EveryLayoutGivesAutogradsValues) {
  for (const Plan& plan : layouts()) {
    const auto program = load(plan);
    for (const int64_t samples : {13, 2}) {
      for (const bool at_once : {false, true}) {
        SCOPED_TRACE(
            fmt::format("{}, {} samples, at once {}", layout_text(plan), samples, at_once));
        Call call(program, model_tensors(), inputs_of(samples), {}, 0);
        expect_same_values(run_whole(call, at_once),
                           autograd_values(model_tensors(), inputs_of(samples)), kTolerance);
        expect_no_messages_left();
      }
    }
  }
}

TEST_F(Calls, RecomputationChangesNoBit) {
  for (Plan plan : layouts()) {
    Call plain(load(plan), model_tensors(), inputs_of(5), {}, 0);
    const StateDict expected = run_whole(plain, true);
    for (const Recompute recompute : {Recompute::kStage, Recompute::kLayer}) {
      plan.recompute = recompute;
      SCOPED_TRACE(layout_text(plan));
      const auto program = load(plan);
      for (const bool at_once : {false, true}) {
        Call call(program, model_tensors(), inputs_of(5), {}, 0);
        expect_same_values(run_whole(call, at_once), expected, 0);
      }
    }
  }
}

// Another grant fits under a limit of one byte only while nothing is kept.
TEST_F(Calls, ActivationsInSpareMemoryChangeNoBitAndAreFreedByTheBackwardPass) {
  const auto keeps_any = [] { return reserve_within(at::kCPU, 1)(1) == nullptr; };
  for (Plan plan : layouts()) {
    Call plain(load(plan), model_tensors(), inputs_of(5), {}, 0);
    const StateDict expected = run_whole(plain, true);
    plan.recompute = Recompute::kLayer;
    SCOPED_TRACE(layout_text(plan));
    for (const double growth : {0.0, 1.0, 1e9}) {
      Call call(load(plan), model_tensors(), inputs_of(5), {}, 0);
      call.spare_memory = {.growth = growth};
      const CallResult forward = run(call, CallPhase::kForward);
      EXPECT_EQ(keeps_any(), growth == 1);
      expect_same_values(values_of(forward, run(call, CallPhase::kBackward)), expected, 0);
      EXPECT_FALSE(keeps_any());
    }
  }
}

TEST_F(Calls, AWriteWaitsOnlyForThePendingPassesThatReadItsTensor) {
  const StateDict tensors = model_tensors();
  const at::Tensor unread = tensors.at("w1").clone();
  if (write_stamp(unread) == 0 || write_stamp(tensors.at("w1")) == 0) {
    GTEST_SKIP() << "this libtorch has no hook for writes";
  }
  StateDict views;  // as a script gives them, with storages of their own
  for (const auto& [name, tensor] : tensors) {
    views[name] =
        at::from_blob(const_cast<void*>(tensor.const_data_ptr()), tensor.sizes(), tensor.options());
  }
  InprocWorld world(kRanks, kTimeoutS);
  CoreTurns turns;
  CallRunner runner(world, &turns);
  Accumulator accumulator(world, turns);
  const auto call = std::make_shared<Call>(load(plan_of("gpipe", {{0}}, 2)), views, inputs_of(5),
                                           std::vector<int64_t>(), 0);
  runner.run(*call, CallPhase::kForward, {});

  std::optional<CoreTurns::Turn> busy(std::in_place, &turns, true);  // holds the passes back
  accumulator.add(1, call, seeds_of(*call), 1);
  unread.zero_();
  auto write = std::async(std::launch::async, [&] { tensors.at("w1").zero_(); });
  EXPECT_EQ(write.wait_for(std::chrono::milliseconds(50)), std::future_status::timeout);
  busy.reset();
  write.get();
  StateDict expected = autograd_values(model_tensors(), inputs_of(5));
  expected.erase("x");
  expected.erase("y");
  expect_same_values(accumulator.take(1).gradients, expected, kTolerance);
}

TEST_F(Calls, PendingCallsKeepTheirOwnActivationsWeightsAndConstants) {
  Plan plan = plan_of("gpipe", {{0}, {1}}, 3);
  for (const Recompute recompute : {Recompute::kNothing, Recompute::kStage}) {
    plan.recompute = recompute;
    const auto program = load(plan);
    Call first(program, model_tensors(2), inputs_of(7), {1, 0, 6}, 0);
    Call second(program, model_tensors(3), inputs_of(4), {0, 3, 1}, 0);
    const CallResult first_outputs = run(first, CallPhase::kForward);
    const CallResult second_outputs = run(second, CallPhase::kForward);
    EXPECT_TRUE(first_outputs.weight_gradients.empty());
    expect_same_values(values_of(first_outputs, run(first, CallPhase::kBackward)),
                       autograd_values(model_tensors(2), inputs_of(7)), kTolerance);
    expect_same_values(values_of(second_outputs, run(second, CallPhase::kBackward)),
                       autograd_values(model_tensors(3), inputs_of(4)), kTolerance);
  }
}

TEST_F(Calls, ABatchIsDividedAsFarAsTheModelAndTheCallerAllow) {
  const auto sizes = [this](Model model, int64_t samples, std::optional<int64_t> max_filled = {}) {
    return sizes_of(Call(load(plan_of("gpipe", {{0, 1}}, 2), std::move(model)), model_tensors(),
                         inputs_of(samples), {}, 0, max_filled));
  };
  EXPECT_THAT(sizes(chain_model(), 10), ElementsAre(3, 3, 2, 2));
  EXPECT_THAT(sizes(chain_model(), 3), ElementsAre(1, 1, 1, 0));
  EXPECT_THAT(sizes(chain_model(), 10, 3), ElementsAre(4, 3, 3, 0));
  EXPECT_THAT(sizes(chain_model(/*mixes_samples=*/true), 5), ElementsAre(3, 2, 0, 0));
  EXPECT_THAT(sizes(chain_model(/*mixes_samples=*/true), 1), ElementsAre(1, 0, 0, 0));
  EXPECT_THAT(sizes(chain_model(false, "it sorts the batch"), 10), ElementsAre(10, 0, 0, 0));
}

TEST_F(Calls, ArgumentsThatDoNotFitTheProgramAreRejected) {
  const auto program = load(plan_of("gpipe", {{0}}, 2));
  const auto message = [&](const StateDict& tensors, const Tensors& inputs,
                           const std::vector<int64_t>& sizes) {
    const Error error = caught([&] { const Call call(program, tensors, inputs, sizes, 0); });
    EXPECT_EQ(error.code(), ErrorCode::kInvalidArgument);
    return error.message();
  };
  for (const auto& sizes : std::vector<std::vector<int64_t>>{{4}, {2, 1}, {5, -1}}) {
    EXPECT_THAT(message(model_tensors(), inputs_of(4), sizes), HasSubstr("do not add up"));
  }
  EXPECT_THAT(message(model_tensors(), {wave(4, 1), inputs_of(3)[1]}, {}), HasSubstr("ids"));
  const at::Tensor weight = model_tensors().at("w1");
  for (const at::Tensor& other : {weight.to(at::kFloat), weight.t(), wave(3, 1)}) {
    StateDict tensors = model_tensors();
    tensors["w1"] = other;
    EXPECT_THAT(message(tensors, inputs_of(4), {}), HasSubstr("w1"));
  }
}

TEST_F(Calls, PhasesOutOfOrderAreRejected) {
  Call call(load(plan_of("gpipe", {{0}, {1}}, 2)), model_tensors(), inputs_of(4), {}, 0);
  const auto code = [&](CallPhase phase) { return caught([&] { run(call, phase); }).code(); };
  EXPECT_EQ(code(CallPhase::kBackward), ErrorCode::kInvalidArgument);
  run(call, CallPhase::kForward);
  EXPECT_EQ(code(CallPhase::kBoth), ErrorCode::kInvalidArgument);
  run(call, CallPhase::kBackward);
  EXPECT_EQ(code(CallPhase::kBackward), ErrorCode::kInvalidArgument);
}

TEST_F(Calls, AFailedPassThrowsAndLeavesTheRunnerUsable) {
  Tensors bad = inputs_of(13);
  bad[1][6].fill_(kTableRows);
  for (const Plan& plan : layouts()) {
    SCOPED_TRACE(layout_text(plan));
    const auto program = load(plan);
    for (const CallPhase phase : {CallPhase::kForward, CallPhase::kBoth}) {
      Call call(program, model_tensors(), bad, {}, 0);
      EXPECT_THAT(caught([&] { run(call, phase); }).message(), HasSubstr("out of"));
      expect_no_messages_left();
    }
    Call good(program, model_tensors(), inputs_of(13), {}, 0);
    expect_same_values(run_whole(good, true), autograd_values(model_tensors(), inputs_of(13)),
                       kTolerance);
  }
}

// bfloat16 has 8 bits, so 256 + 1 rounds to 256.
TEST(JoinResults, AddsInOrderAndRoundsEverySum) {
  const auto sum = [](const std::vector<double>& terms, const RunShares& run_shares) {
    std::vector<CallResult> parts(1);
    for (const double term : terms) {
      parts.push_back({.outputs = {},
                       .weight_gradients = {{"w", at::full({10, 10}, term, at::kBFloat16)}},
                       .input_gradients = {{{0, 0}, at::full({3}, term, at::kBFloat16)}}});
    }
    const CallResult joined = join_results(parts, run_shares);
    EXPECT_EQ(parts[1].input_gradients.at({0, 0})[0].item<double>(), terms[0]);
    const at::Tensor all =
        at::cat({joined.weight_gradients.at("w").flatten(), joined.input_gradients.at({0, 0})});
    EXPECT_EQ(all.min().item<double>(), all.max().item<double>());
    return all[0].item<double>();
  };
  const RunShares in_thirds = [](const ShareWork& work) {
    for (const int share : {2, 0, 1}) {
      work(share, 3);
    }
  };
  for (const RunShares& run_shares : {RunShares(), in_thirds}) {
    EXPECT_EQ(sum({256, 1, 1}, run_shares), 256);
    EXPECT_EQ(sum({1, 1, 256}, run_shares), 258);
  }
}

}  // namespace
}  // namespace millrace
