#include "millrace/model/ir/pointwise_node.h"

#include <cmath>
#include <limits>
#include <map>
#include <string>

#include "millrace/model/ir/node_arguments.h"

namespace millrace::internal {
namespace {

using kernels::PointwiseOp;

struct PointwiseForm {
  PointwiseOp op;
  std::vector<std::size_t> arguments;  // the position of each of the kernel's operands
};

std::optional<double> constant_number(const GraphArgument& argument) {
  const auto* constant = argument.as<c10::IValue>();
  if (constant == nullptr || !(constant->isInt() || constant->isDouble())) {
    return std::nullopt;
  }
  return constant->toScalar().toDouble();
}

// Returns the dtype of an aten::_to_copy that changes nothing else on the CPU, if kernels write it.
std::optional<at::ScalarType> float_cast_dtype(const GraphList& arguments) {
  const auto is_default = [&arguments](int position) { return is_none(arguments.at(position)); };
  const auto* device = arguments.at(3).as<c10::IValue>();
  if ((is_default(2) || equals_integer(arguments[2], static_cast<int>(at::kStrided))) &&
      (is_default(3) || (device != nullptr && device->isDevice() && device->toDevice().is_cpu())) &&
      is_default(4) && is_default(6)) {
    for (const at::ScalarType dtype : {at::kFloat, at::kBFloat16, at::kHalf}) {
      if (equals_integer(arguments[1], static_cast<int>(dtype))) {
        return dtype;
      }
    }
  }
  return std::nullopt;
}

// The operator, followed by the arguments that select what it computes.
std::string variant_of(const GraphNode& node) {
  const std::string& op = node.op;
  if (op == "aten::gelu" || op == "aten::gelu_backward") {
    const GraphArgument& approximate = node.arguments.back();
    return op + (approximate == "none" ? " erf" : approximate == "tanh" ? " tanh" : "");
  }
  if (op == "aten::_to_copy") {
    return float_cast_dtype(node.arguments) ? op + " float" : op;
  }
  if (op == "aten::pow.Tensor_Scalar" || op.starts_with("aten::add.") ||
      op.starts_with("aten::sub.") || op.starts_with("aten::rsub.")) {
    const std::optional<double> last = constant_number(node.arguments.back());  // exponent or alpha
    return op + (last == 1.0 ? " 1" : last == 2.0 ? " 2" : last == 3.0 ? " 3" : "");
  }
  return op;
}

const PointwiseForm* find_pointwise_form(const GraphNode& node) {
  static const std::map<std::string, PointwiseForm> forms = {
      {"aten::_to_copy float", {PointwiseOp::kCopy, {0}}},
      {"aten::neg", {PointwiseOp::kNegate, {0}}},
      {"aten::add.Tensor 1", {PointwiseOp::kAdd, {0, 1}}},
      {"aten::add.Scalar 1", {PointwiseOp::kAdd, {0, 1}}},
      {"aten::sub.Tensor 1", {PointwiseOp::kSubtract, {0, 1}}},
      {"aten::sub.Scalar 1", {PointwiseOp::kSubtract, {0, 1}}},
      {"aten::rsub.Scalar 1", {PointwiseOp::kSubtract, {1, 0}}},
      {"aten::mul.Tensor", {PointwiseOp::kMultiply, {0, 1}}},
      {"aten::mul.Scalar", {PointwiseOp::kMultiply, {0, 1}}},
      {"aten::div.Tensor", {PointwiseOp::kDivide, {0, 1}}},
      {"aten::div.Scalar", {PointwiseOp::kDivide, {0, 1}}},
      {"aten::pow.Tensor_Scalar 2", {PointwiseOp::kMultiply, {0, 0}}},
      {"aten::pow.Tensor_Scalar 3", {PointwiseOp::kCube, {0}}},
      {"aten::lt.Scalar", {PointwiseOp::kLess, {0, 1}}},
      {"aten::gt.Scalar", {PointwiseOp::kLess, {1, 0}}},
      {"aten::le.Scalar", {PointwiseOp::kLessEqual, {0, 1}}},
      {"aten::ge.Scalar", {PointwiseOp::kLessEqual, {1, 0}}},
      {"aten::eq.Scalar", {PointwiseOp::kEqual, {0, 1}}},
      {"aten::lt.Tensor", {PointwiseOp::kLess, {0, 1}}},
      {"aten::gt.Tensor", {PointwiseOp::kLess, {1, 0}}},
      {"aten::le.Tensor", {PointwiseOp::kLessEqual, {0, 1}}},
      {"aten::ge.Tensor", {PointwiseOp::kLessEqual, {1, 0}}},
      {"aten::eq.Tensor", {PointwiseOp::kEqual, {0, 1}}},
      {"aten::bitwise_not", {PointwiseOp::kNot, {0}}},
      {"aten::where.self", {PointwiseOp::kSelect, {0, 1, 2}}},
      {"aten::masked_fill.Scalar", {PointwiseOp::kSelect, {1, 2, 0}}},
      {"aten::relu", {PointwiseOp::kRelu, {0}}},
      {"aten::threshold_backward", {PointwiseOp::kThresholdBackward, {0, 1, 2}}},
      {"aten::exp", {PointwiseOp::kExp, {0}}},
      {"aten::tanh", {PointwiseOp::kTanh, {0}}},
      {"aten::tanh_backward", {PointwiseOp::kTanhBackward, {0, 1}}},
      {"aten::sigmoid", {PointwiseOp::kSigmoid, {0}}},
      {"aten::sigmoid_backward", {PointwiseOp::kSigmoidBackward, {0, 1}}},
      {"aten::silu", {PointwiseOp::kSilu, {0}}},
      {"aten::silu_backward", {PointwiseOp::kSiluBackward, {0, 1}}},
      {"aten::gelu erf", {PointwiseOp::kGelu, {0}}},
      {"aten::gelu_backward erf", {PointwiseOp::kGeluBackward, {0, 1}}},
      {"aten::gelu tanh", {PointwiseOp::kTanhGelu, {0}}},
      {"aten::gelu_backward tanh", {PointwiseOp::kTanhGeluBackward, {0, 1}}}};
  const auto found = forms.find(variant_of(node));
  return found == forms.end() ? nullptr : &found->second;
}

std::optional<PointwiseNode::Operand> pointwise_operand(const GraphArgument& argument) {
  if (argument.value().defined()) {
    return PointwiseNode::Operand{argument.value()};
  }
  const std::optional<double> number = constant_number(argument);
  if (!number ||
      (std::isfinite(*number) && std::abs(*number) > std::numeric_limits<float>::max())) {
    return std::nullopt;
  }
  return PointwiseNode::Operand{GraphValue(), static_cast<float>(*number)};
}

bool reads_only_its_key(const GraphNode& uniform) {
  const auto* key = uniform.arguments.back().as<GraphValue>();
  return key != nullptr && reads_of(uniform) == GraphValues{*key};
}

}  // namespace

std::optional<PointwiseNode> pointwise_node(const GraphNode& node) {
  if (node.outputs.size() != 1 || !node.outputs.front().defined()) {
    return std::nullopt;
  }
  PointwiseNode result{std::nullopt, {}, node.outputs.front()};
  if (node.op == "millrace::uniform" && reads_only_its_key(node)) {
    return result;
  }
  const PointwiseForm* form = find_pointwise_form(node);
  if (form == nullptr) {
    return std::nullopt;
  }
  result.op = form->op;
  if (form->op == PointwiseOp::kCopy) {
    result.cast_dtype = float_cast_dtype(node.arguments).value_or(at::kFloat);
  }
  for (const std::size_t position : form->arguments) {
    const std::optional<PointwiseNode::Operand> operand =
        pointwise_operand(node.arguments.at(position));
    if (!operand) {
      return std::nullopt;
    }
    result.operands.push_back(*operand);
  }
  return result;
}

std::optional<PointwiseNode> row_reduction_node(const GraphNode& node) {
  const GraphList& given = node.arguments;  // self, dim, keepdim, and a sum's dtype
  const bool sums = node.op == "aten::sum.dim_IntList" && is_none(given.back());
  if ((!sums && node.op != "aten::amax") || node.outputs.size() != 1 ||
      !node.outputs.front().defined() || !given.at(0).value().defined() ||
      given.at(1) != GraphList{-1}) {
    return std::nullopt;
  }
  return PointwiseNode{
      .op = std::nullopt,
      .operands = {{given[0].value()}},
      .output = node.outputs.front(),
      .reduction = sums ? kernels::ReductionOp::kSum : kernels::ReductionOp::kMaximum,
      .keeps_dim = equals_integer(given.at(2), 1)};
}

}  // namespace millrace::internal
