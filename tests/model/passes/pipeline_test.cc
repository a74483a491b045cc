// Each optional pass on against off, the verifier, and the switches.
#include "millrace/model/passes/pipeline.h"

#include <ATen/ops/tensor.h>
#include <gmock/gmock.h>

#include <algorithm>
#include <cstdlib>
#include <optional>
#include <ostream>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/device.h"
#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/float32_mode.h"
#include "millrace/model/kernels/kernel.h"
#include "millrace/model/passes/lowered_layer.h"
#include "tests/model/passes/pass_cases.h"
#include "tests/model/reference.h"
#include "tests/support/simulated_gpu.h"
#include "tests/support/test_device.h"

namespace millrace::testing {
namespace {

using internal::LoweredLayer;
using internal::Target;
using ::testing::AllOf;
using ::testing::HasSubstr;
using ::testing::Not;
using ::testing::StartsWith;

constexpr const char* kDisable = "MILLRACE_DISABLE_PASSES";
constexpr const char* kDump = "MILLRACE_DUMP_PASSES";
constexpr const char* kVerify = "MILLRACE_VERIFY_PASSES";

// Sets an environment variable while it lives.
class ScopedSwitch {
 public:
  ScopedSwitch(const char* name, const char* value) : name_(name) {
    if (const char* old = std::getenv(name)) {
      old_ = old;
    }
    ::setenv(name, value, 1);
  }
  ~ScopedSwitch() { old_ ? ::setenv(name_, old_->c_str(), 1) : ::unsetenv(name_); }

 private:
  const char* name_;
  std::optional<std::string> old_;
};

// What the target's passes print for the case with this value of MILLRACE_DUMP_PASSES.
std::string dump_of(const PassCase& given, Target target, const char* names) {
  const ScopedSwitch dump(kDump, names);
  LoweredLayer layer{given.graphs, target, !given.buffers.empty(), /*packs_on_devices=*/true};
  ::testing::internal::CaptureStderr();
  const std::string error =
      message_of([&] { run_passes(internal::pass_lists().at(target).passes, layer, given.name); },
                 ErrorCode::kInternal);
  std::string text = ::testing::internal::GetCapturedStderr();
  EXPECT_EQ(error, "");
  return text;
}

Tensors copies_on(at::Device device, Tensors tensors) {
  for (at::Tensor& tensor : tensors) {
    tensor = tensor.clone();
    move_to(tensor, device);
  }
  return tensors;
}

// The output, the input gradients, the weight gradients and the buffers of a new layer, on the
// host. The backward pass runs in two halves, or `interleaved`.
Tensors results_of_case(const PassCase& given, Target target, bool interleaved) {
  LayerDefinition definition{.name = given.name,
                             .num_inputs = given.graphs.inputs.size(),
                             .mixes_samples = !given.buffers.empty(),
                             .packs_on_devices = true};
  Tensors zeros;
  for (const at::Tensor& weight : given.weights) {
    definition.parameters.push_back({std::to_string(zeros.size()), weight.sizes().vec()});
    zeros.push_back(weight.mul(0));
  }
  definition.graphs = [&given](std::size_t) { return given.graphs; };
  const GraphLayer layer(std::move(definition));

  at::Device device = at::kCPU;
  if (target == Target::kDevice) {  // the simulator has no recurrent kernels
    device = given.name == "recurrence" ? test_device() : simulated_gpu();
  }
  const at::ScalarType dtype = given.inputs[0].scalar_type();
  const ParameterStore store(dtype, device);
  const at::Tensor symbols = at::tensor({given.inputs[0].size(0)}, at::kLong);
  Tensors inputs = copies_on(device, given.inputs);
  inputs.push_back(symbols);
  const Tensors weights = copies_on(device, given.weights);
  const Tensors sums = copies_on(device, zeros);
  const Tensors buffers = copies_on(device, given.buffers);
  LayerContext context;
  context.store = &store;
  context.kernels = target == Target::kCpuLibtorch ? CpuKernels::kLibtorch : CpuKernels::kAuto;
  context.backward_follows = true;
  context.buffers = buffers;
  context.host_batch = given.inputs;
  context.host_batch.push_back(symbols);

  Tensors saved;
  Tensors results = layer.forward_all(context, inputs, weights, saved);
  const Tensors gradient = copies_on(device, {random_tensor(results[0].sizes().vec(), dtype, 99)});
  Tensors back;
  if (interleaved) {
    back = layer.backward_interleaved(context, saved, weights, gradient, sums, nullptr);
  } else {
    Tensors kept;
    back = layer.backward_input_all(context, saved, weights, gradient, true, kept);
    layer.backward_weight(context, kept, sums);
  }
  for (const Tensors& more : {back, sums, buffers}) {
    results.insert(results.end(), more.begin(), more.end());
  }
  std::erase_if(results, [](const at::Tensor& tensor) { return !tensor.defined(); });
  std::ranges::transform(results, results.begin(), on_host);
  return results;
}

void expect_same_without(const char* disabled, const PassCase& given, Target target) {
  // With it, a device draws the CPU's dropout masks, and therefore packs no rows.
  std::optional<ExactFloat32> exact;
  if (given.name != "padded rows") {
    exact.emplace();
  }
  for (const bool interleaved : {false, true}) {
    const Tensors on = results_of_case(given, target, interleaved);
    const ScopedSwitch disable(kDisable, disabled);
    const Tensors off = results_of_case(given, target, interleaved);
    ASSERT_EQ(on.size(), off.size());
    for (std::size_t i = 0; i < on.size(); ++i) {
      EXPECT_LE(difference(on[i], off[i]), tolerance(off[i].scalar_type()))
          << given.name << ", result " << i << (interleaved ? ", interleaved" : "");
    }
  }
}

struct PassOnTarget {
  Target target;
  const char* name;
  std::string label;
};

std::ostream& operator<<(std::ostream& out, const PassOnTarget& pass) { return out << pass.label; }

// Each optional pass of each target, and "all".
std::vector<PassOnTarget> optional_passes() {
  std::vector<PassOnTarget> found;
  for (const auto& [target, list] : internal::pass_lists()) {
    std::string prefix = std::string(list.target_name) + "_";
    std::ranges::replace(prefix, '-', '_');
    found.push_back({target, "all", prefix + "all"});
    for (const internal::GraphPass& pass : list.passes) {
      if (!pass.is_required) {
        found.push_back({target, pass.name, prefix + pass.name});
      }
    }
  }
  return found;
}

class OptionalPass : public ::testing::TestWithParam<PassOnTarget> {};

TEST_P(OptionalPass, ChangesGraphsButNoResults) {
  const auto& [target, name, label] = GetParam();
  if (target == Target::kDevice && !has_simulated_gpus()) {
    GTEST_SKIP() << kNoSimulatedGpus;
  }
  int num_changed = 0;
  for (const PassCase& given : pass_cases()) {
    if (target == Target::kDevice && !given.runs_on_device) {
      continue;
    }
    if (!dump_of(given, target, name).empty()) {
      ++num_changed;
      expect_same_without(name, given, target);
    }
  }
  if (num_changed == 0 && !kernels::has_wide_vectors()) {
    GTEST_SKIP() << "the image passes need wide vectors";
  }
  EXPECT_GT(num_changed, 0) << name << " changes no case; add one to pass_cases.cc";
}

INSTANTIATE_TEST_SUITE_P(Passes, OptionalPass, ::testing::ValuesIn(optional_passes()),
                         ::testing::PrintToStringParamName());

TEST(PassSwitches, ADumpShowsTheGraphsAroundEachChange) {
  const PassCase block = pass_cases().front();
  const std::string one = dump_of(block, Target::kCpu, "fuse_product_sums");
  const std::size_t after = one.find("=== after fuse_product_sums: residual block\n");
  ASSERT_NE(after, std::string::npos);
  EXPECT_THAT(one.substr(0, after), AllOf(StartsWith("=== before fuse_product_sums"),
                                          HasSubstr("inputs: [%2, "), Not(HasSubstr("add_mm"))));
  EXPECT_THAT(one.substr(after), HasSubstr("= millrace::add_mm(%2, "));
  EXPECT_THAT(
      dump_of(block, Target::kCpu, "1"),
      AllOf(HasSubstr("after fuse_product_sums"), HasSubstr("after accumulate_gradients"),
            Not(HasSubstr("before accumulate_gradients")), Not(HasSubstr("cross_entropy"))));
  EXPECT_EQ(dump_of(block, Target::kCpu, "0"), "");
}

TEST(PassSwitches, DisabledPassesDoNotRun) {
  const PassCase block = pass_cases().front();
  const ScopedSwitch two(kDisable, "fuse_product_sums, fuse_accumulation,convert.anything");
  EXPECT_THAT(dump_of(block, Target::kCpu, "1"),
              AllOf(HasSubstr("after rematerialize_pointwise"), Not(HasSubstr("after fuse_"))));
  const ScopedSwitch all(kDisable, "all");
  EXPECT_THAT(dump_of(block, Target::kCpu, "1"), StartsWith("=== before accumulate_gradients"));
}

TEST(PassSwitches, WrongNamesGetTheListOfPasses) {
  const auto error_of = [](const char* variable, const char* value) {
    const ScopedSwitch wrong(variable, value);
    return message_of([] { internal::read_pass_switches(); });
  };
  EXPECT_THAT(error_of(kDisable, "chunk_los"),
              AllOf(StartsWith(kDisable), HasSubstr("is unknown; did you mean `chunk_loss`?"),
                    HasSubstr("join_gradients"), Not(HasSubstr("accumulate_gradients"))));
  EXPECT_THAT(error_of(kDisable, "accumulate_gradients"), HasSubstr("is required"));
  EXPECT_THAT(error_of(kDisable, "1"), HasSubstr("is unknown"));
  EXPECT_EQ(error_of(kDump, "accumulate_gradients"), "");
  EXPECT_THAT(error_of(kDump, "yes"), HasSubstr("accumulate_gradients"));
  EXPECT_THAT(error_of(kVerify, "yes"), HasSubstr("expected 0 or 1"));
}

TEST(PassVerifier, IsOnInTests) { EXPECT_TRUE(internal::read_pass_switches().verify); }

TEST(PassVerifier, NamesThePassAndTheFault) {
  const auto error_after = [](void (*run)(LoweredLayer&)) {
    const auto always = [](const LoweredLayer&) { return true; };
    const std::vector<internal::GraphPass> passes = {{"harmless", always, [](LoweredLayer&) {}},
                                                     {"faulty", always, run}};
    LoweredLayer layer{pass_cases().front().graphs};
    const std::string error =
        message_of([&] { run_passes(passes, layer, "block"); }, ErrorCode::kInternal);
    EXPECT_THAT(error, StartsWith("the graphs of block are invalid after the pass `faulty`: "));
    return error;
  };
  EXPECT_THAT(
      error_after([](LoweredLayer& l) { std::swap(l.forward.nodes[0], l.forward.nodes[1]); }),
      HasSubstr("in forward, `%8 = aten::tanh(%7)`: it reads %7, which is not defined"));
  EXPECT_THAT(error_after([](LoweredLayer& l) { l.forward.nodes.pop_back(); }),
              HasSubstr("forward returns %"));
  EXPECT_THAT(error_after([](LoweredLayer& l) { l.forward.nodes.push_back(l.forward.nodes[0]); }),
              HasSubstr("%7 is defined twice"));
  EXPECT_THAT(
      error_after([](LoweredLayer& l) { l.forward.nodes[0].arguments[0] = l.gradients[0]; }),
      HasSubstr("not defined there"));
  EXPECT_THAT(
      error_after([](LoweredLayer& l) { l.weight_gradient.nodes[0].arguments[0] = l.weights[0]; }),
      HasSubstr("which is a weight"));
  EXPECT_THAT(error_after([](LoweredLayer& l) { l.forward.nodes[0].op = "aten::nothing"; }),
              HasSubstr("no operator `aten::nothing`"));
  EXPECT_THAT(error_after([](LoweredLayer& l) { l.forward.nodes[0].op = "aten::addmm"; }),
              HasSubstr("takes 5 arguments, found 2"));
  EXPECT_THAT(error_after([](LoweredLayer& l) { l.forward.nodes[0].arguments[1] = "text"; }),
              HasSubstr("expected Tensor"));
}

}  // namespace
}  // namespace millrace::testing
