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

// `arguments` are those of aten::_to_copy.
bool only_casts_to_float32(const GraphList& arguments) {
  const auto is_default = [&arguments](int position) { return is_none(arguments.at(position)); };
  return constant_number(arguments.at(1)) == static_cast<double>(static_cast<int>(at::kFloat)) &&
         is_default(2) && is_default(3) && is_default(4) && is_default(6);
}

// The operator, followed by the arguments that select what it computes.
std::string variant_of(const GraphNode& node) {
  const std::string& op = node.op;
  if (op == "aten::gelu" || op == "aten::gelu_backward") {
    const GraphArgument& approximate = node.arguments.back();
    return op + (approximate == "none" ? " erf" : approximate == "tanh" ? " tanh" : "");
  }
  if (op == "aten::_to_copy") {
    return only_casts_to_float32(node.arguments) ? op + " float32" : op;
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
      {"aten::_to_copy float32", {PointwiseOp::kCopy, {0}}},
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
      {"aten::where.self", {PointwiseOp::kSelect, {0, 1, 2}}},
      {"aten::masked_fill.Scalar", {PointwiseOp::kSelect, {1, 2, 0}}},
      {"aten::relu", {PointwiseOp::kRelu, {0}}},
      {"aten::threshold_backward", {PointwiseOp::kThresholdBackward, {0, 1, 2}}},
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

}  // namespace millrace::internal
