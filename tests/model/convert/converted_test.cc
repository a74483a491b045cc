#include "millrace/model/convert/converted.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/full.h>
#include <gmock/gmock.h>

#include <string>

#include "millrace/model/stage.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

// The mean of w * x over a batch of [B, T], with `from` replaced by `to`.
Model mean_model(const std::string& from = "", const std::string& to = "") {
  std::string text = R"({"artifact": "model", "version": 1, "name": "mean", "dtype": "float64",
    "purpose": "train", "example": {"T": 2},
    "inputs": [{"name": "x", "dtype": "float64", "shape": ["B", "T"]}],
    "guards": [{"holds": ["le", "T", 3], "text": "T <= 3"}],
    "tensors": [{"name": "w", "kind": "parameter", "dtype": "float64", "shape": [],
                 "state_names": ["w"]}],
    "layers": [{"name": "all", "parameters": ["w"], "buffers": [],
      "outputs": [{"dtype": "float64", "shape": [], "gradient": true}],
      "forward": {"outputs": ["loss"], "nodes": [
        {"op": "aten::sum", "args": [{"value": "input.0"}], "outputs": ["sum"]},
        {"op": "aten::div.Tensor", "args": [{"value": "sum"}, {"size": ["mul", "N", "T"]}],
         "outputs": ["share"]},
        {"op": "aten::mul.Tensor", "args": [{"value": "share"}, {"value": "tensor.w"}],
         "outputs": ["loss"]}]},
      "input_gradient": {"outputs": [], "nodes": []},
      "weight_gradient": {"outputs": ["dw"], "nodes": [
        {"op": "aten::mul.Tensor", "args": [{"value": "gradient.0"}, {"value": "share"}],
         "outputs": ["dw"]}]}}]})";
  text.replace(text.find(from), from.size(), to);
  return converted_model(parse_json(text, "model.json"), {{"w", at::full({}, 2.0, at::kDouble)}});
}

TEST(ConvertedModel, MicrobatchesAddUpToTheWholeBatchTimesItsSamples) {
  const Model model = mean_model();
  const Stage stage(model, 0, 1);
  at::Tensor weights = stage.new_flat();
  stage.initialize(weights, 1);
  const at::Tensor gradient = stage.new_flat();
  const Batch whole{at::arange(9, at::kDouble).view({3, 3}), {}};  // its mean is 4
  LossSums sums;
  for (const auto& [first, count] : {std::pair(0, 2), std::pair(2, 1)}) {
    const Batch part = microbatch_of(model, whole, first, count);
    Stash stash;
    stage.forward({}, part.inputs(), stage.views(weights), part.target, stash, sums);
    stage.backward(stash, stage.views(weights), {}, stage.views(gradient));
  }
  EXPECT_EQ(sums.samples, 3);
  EXPECT_DOUBLE_EQ(sums.loss, 3 * 2 * 4);
  EXPECT_DOUBLE_EQ(gradient[0].item<double>(), 3 * 4);
}

TEST(ConvertedModel, ABatchThatDoesNotFitIsRejected) {
  const Model model = mean_model();
  const auto message = [&](const at::Tensor& input) {
    return caught([&] { microbatch_of(model, {input, {}}, 0, 1); }).message();
  };
  EXPECT_THAT(message(at::full({2, 4}, 1.0)), HasSubstr("needs T <= 3"));
  EXPECT_THAT(message(at::full({2}, 1.0)), HasSubstr("expected float64 [B, T]"));
  EXPECT_THAT(message(at::full({2, 2}, 1, at::kLong)), HasSubstr("found int64"));
}

TEST(ConvertedModel, OnlyPureTensorOperatorsAndSoundManifestsLoad) {
  struct Fault {
    const char* from;
    const char* to;
    const char* message;
  };
  for (const Fault& fault : std::initializer_list<Fault>{
           {"aten::sum", "aten::from_file", "not a tensor operator"},
           {"aten::sum", "aten::_print", "not a tensor operator"},
           {"aten::sum", "aten::zero_", "modifies an argument"},
           {"aten::sum", "aten::rand_like", "random generator"},
           {"aten::sum", "millrace::all_reduce", "is internal"},
           {"aten::sum", "aten::no_such", "has no operator"},
           {"aten::sum", "aten::mm", "takes 2 arguments"},
           {"input.0", "loss", "no value"},
           {"gradient.0", "tensor.w", "may not read a parameter"},
           {R"("N", "T")", R"("N", "U")", "size expression"},
           {R"("shape": [],)", R"("shape": [2],)", "have no tensor"},
           {R"("T": 2)", R"("T": 4611686018427387904)", "at most 1e+12 elements"},
           {R"([], "gradient")", R"([["pow", 9, 999]], "gradient")", "finite sizes"},
           {R"("buffers": [],)", R"("buffers": [], "flops": ["truediv", 1, 0],)", "finite number"},
           {R"("input.0"})", R"("input.0"}, 1e300)", "argument dtype"},
           {R"("version": 1)", R"("version": 2)", "version"}}) {
    const Error error = caught([&] { mean_model(fault.from, fault.to); });
    EXPECT_THAT(error.what(), HasSubstr(fault.message)) << fault.to;
    EXPECT_EQ(error.file(), "model.json");
  }
}

}  // namespace
}  // namespace millrace
