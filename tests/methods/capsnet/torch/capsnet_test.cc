// CapsNet and PDR-CapsNet: their sizes, and what branches change and leave unchanged.
#include <ATen/ops/arange.h>
#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <map>
#include <string>

#include "tests/base/caught.h"
#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

using ::testing::HasSubstr;

// Multiply-accumulates of one sample in the layers with weights.
double capsnet_macs(const Model& model) {
  const std::vector<TensorSpecs> outputs = layer_outputs(model);
  double flops = 0;
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    const Layer& layer = *model.layers[static_cast<std::size_t>(l)];
    if (!layer.parameters().empty()) {
      flops += layer.forward_flops(layer_inputs(model, outputs, l));
    }
  }
  return flops / 2;
}

// With stages that end after the named layers and after the last.
std::map<std::string, at::Tensor> capsnet_gradients(const Model& model,
                                                    const std::vector<std::string>& cuts = {}) {
  const std::vector<std::string> names = model.layer_names();
  std::vector<int> ends;
  for (const std::string& cut : cuts) {
    ends.push_back(static_cast<int>(std::ranges::find(names, cut) - names.begin()) + 1);
  }
  ends.push_back(static_cast<int>(names.size()));
  return gradients_by_stages(model, ends, random_tensor({3, 1, 20, 20}, model.dtype(), 1),
                             at::arange(3, at::kLong));
}

void expect_equal_capsnet_gradients(const std::map<std::string, at::Tensor>& found,
                                    const std::map<std::string, at::Tensor>& expected) {
  ASSERT_EQ(found.size(), expected.size());
  for (const auto& [name, gradient] : expected) {
    EXPECT_GT(gradient.abs().max().item<double>(), 0) << name;
    EXPECT_TRUE(same_bits(found.at(name), gradient)) << name;
  }
}

TEST(CapsNet, HasThePublishedNumberOfParameters) {
  // Sabour et al., section 5: 6.8 million without the decoder.
  const Model model = builtin_model("capsnet", "{}", {{1, 28, 28}}, 10);
  EXPECT_EQ(model.num_parameters(), 256 * 82 + 256 * (256 * 81 + 1) + 1152 * 10 * 8 * 16);
  EXPECT_EQ(capsnet_macs(model), 400 * 256 * 81 + 36 * 256 * 256 * 81 + 1152 * 10 * 8 * 16);
}

TEST(CapsNet, HasThePublishedNumberOfParametersWithItsDecoder) {
  const Model model = builtin_model("capsnet", R"({"reconstruction": 0.0005})", {{1, 28, 28}}, 10);
  EXPECT_EQ(model.num_parameters(), 6804224 + 161 * 512 + 513 * 1024 + 1025 * 784);  // 8.2 million
}

TEST(CapsNet, AStageForTheDecoderChangesNoBit) {
  const Model model = builtin_model(
      "capsnet", R"({"width": 4, "capsules": 2, "reconstruction": 0.0005})", {{1, 20, 20}}, 3);
  expect_equal_capsnet_gradients(capsnet_gradients(model, {"squash"}), capsnet_gradients(model));
}

TEST(PdrCapsNet, SavesThePapersShareOfParametersAndOperations) {
  struct Sizes {
    TensorSpec input;
    int64_t baseline_parameters;
    int64_t parameters;
    double baseline_macs;
    double macs;
  };
  const std::vector<Sizes> cases = {{{{1, 28, 28}}, 6804224, 955968, 200871936, 31745152},
                                    {{{3, 32, 32}}, 7992576, 957568, 378191872, 41050112}};
  for (const Sizes& expected : cases) {
    const Model baseline = builtin_model("capsnet", "{}", expected.input, 10);
    const Model model = builtin_model("pdr-capsnet", "{}", expected.input, 10);
    EXPECT_EQ(baseline.num_parameters(), expected.baseline_parameters);
    EXPECT_EQ(model.num_parameters(), expected.parameters);
    EXPECT_EQ(capsnet_macs(baseline), expected.baseline_macs);
    EXPECT_EQ(capsnet_macs(model), expected.macs);
    const double kept = static_cast<double>(model.num_parameters()) /
                        static_cast<double>(baseline.num_parameters());
    EXPECT_NEAR(1 - kept, 0.87, 0.03);
    EXPECT_GE(1 - capsnet_macs(model) / capsnet_macs(baseline), 0.3);
  }
}

TEST(PdrCapsNet, OneShallowBranchIsCapsNetBitForBit) {
  for (const at::ScalarType dtype : {at::kFloat, at::kDouble}) {
    const TensorSpec input{{1, 20, 20}, dtype};
    const Model baseline =
        builtin_model("capsnet", R"({"width": 4, "capsules": 2})", input, 3, dtype);
    const Model model = builtin_model(
        "pdr-capsnet", R"({"width": 4, "capsules": 2, "branches": 1, "features": "shallow"})",
        input, 3, dtype);
    expect_equal_capsnet_gradients(capsnet_gradients(model), capsnet_gradients(baseline));
  }
}

TEST(PdrCapsNet, BranchesDivideThePrimaryCapsules) {
  const int64_t whole =
      builtin_model("capsnet", R"({"width": 4, "capsules": 6})", {{1, 20, 20}}, 3).num_parameters();
  for (const int branches : {2, 3}) {
    const std::string options = fmt::format(
        R"({{"width": 4, "capsules": 6, "branches": {}, "features": "shallow"}})", branches);
    const Model model = builtin_model("pdr-capsnet", options, {{1, 20, 20}}, 3);
    EXPECT_EQ(model.num_parameters(), whole);
    const int merge = static_cast<int>(model.layers.size()) - 2;
    EXPECT_EQ(std::ssize(model.inputs_of(merge)), branches);
  }
}

TEST(PdrCapsNet, AStagePerBranchChangesNoBit) {
  const Model model =
      builtin_model("pdr-capsnet", R"({"width": 4, "capsules": 2})", {{1, 20, 20}}, 3);
  expect_equal_capsnet_gradients(
      capsnet_gradients(model, {"relu1", "branch1.routing", "branch2.routing"}),
      capsnet_gradients(model));
}

TEST(PdrCapsNet, RejectsWrongOptionsAndInputs) {
  const auto rejection = [](const std::string& options, const TensorSpec& input) {
    return caught([&] { builtin_model("pdr-capsnet", options, input, 10); }).message();
  };
  const TensorSpec image{{1, 28, 28}};
  const TensorSpec row{{784}};
  EXPECT_THAT(rejection(R"({"branches": 3})", image), HasSubstr("a multiple of 3"));
  EXPECT_THAT(rejection(R"({"features": "shalow"})", image), HasSubstr("did you mean `shallow`"));
  EXPECT_THAT(rejection(R"({"iterations": 101})", image), HasSubstr("at most 100"));
  EXPECT_THAT(rejection(R"({"width": 16777212})", image), HasSubstr("the limit is 1e+12"));
  EXPECT_THAT(rejection(R"({"reconstruction": -1})", image), HasSubstr("0 for no decoder"));
  EXPECT_THAT(rejection("{}", row), HasSubstr("height, width"));
}

}  // namespace
}  // namespace millrace::testing
