#include "millrace/model/gpu/keyed_dropout.h"

#include <ATen/ops/native_dropout_backward.h>

#include <algorithm>
#include <optional>
#include <string_view>
#include <vector>

#include "millrace/model/gpu/data_flow.h"
#include "millrace/model/gpu/random_words.h"
#include "millrace/model/graph/operator_table.h"
#include "millrace/model/graph/operators.h"

namespace millrace::internal {
namespace {

Tensors keep_mask_kernel(const KernelCall& call) {
  const std::vector<int64_t> size = call.arguments[0].toIntVector();
  const RandomWords words(uniform_draws(size, call.integer(1), call.integer(2), call.tensor(3)),
                          call.context.device());
  return {words.uniform_below(static_cast<float>(call.arguments[4].toDouble())).view(size)};
}

Tensors masked_scale_kernel(const KernelCall& call) {
  const at::Tensor& self = call.tensor(0);
  const at::Tensor& mask = call.tensor(1);
  const double scale = call.arguments[2].toDouble();
  const at::ScalarType traced = call.arguments[3].toScalarType();
  const bool is_lowered = traced == at::kFloat &&
                          call.context.store->precision() != Precision::kFull &&
                          self.scalar_type() == call.context.store->compute_dtype();
  if (self.is_same_size(mask) && (self.scalar_type() == traced || is_lowered)) {
    return {at::native_dropout_backward(self, mask, scale)};
  }
  return {self.mul(mask.to(traced).mul_(scale))};
}

const InternalOperator kKeepMaskOperator(
    "millrace::keep_mask(SymInt[] size, int batch_dim, int site, Tensor key, float keep) -> Tensor",
    &keep_mask_kernel);
const InternalOperator kMaskedScaleOperator(
    "millrace::masked_scale(Tensor self, Tensor mask, float scale, int dtype) -> Tensor",
    &masked_scale_kernel);

class DropoutRewrite {
 public:
  explicit DropoutRewrite(LayerGraphs& layer) : flow_(layer) {}

  void run() const {
    for (GraphNode* draw : flow_.nodes()) {
      GraphNode* less = draw->op == "millrace::uniform" ? next(draw, "aten::lt.") : nullptr;
      if (const std::optional<double> keep = positive_operand(less)) {
        draw->op = "millrace::keep_mask";
        draw->arguments.emplace_back(*keep);
        pass_through(*less);
        fuse_products(next(less, "aten::_to_copy"));
      }
    }
  }

 private:
  void fuse_products(GraphNode* cast) const {
    GraphNode* division = next(cast, "aten::div.");
    GraphNode* scaling = division != nullptr ? division : next(cast, "aten::mul.");
    const std::optional<double> operand = positive_operand(scaling);
    if (!operand || !is_floating_dtype(cast->arguments[1])) {
      return;
    }
    const std::vector<ValueUse> products = uses_after_moves(*scaling);
    if (!std::ranges::all_of(products, [](const ValueUse& use) {
          return use.is("aten::mul.Tensor", 1) &&
                 use.node->arguments[0].as<GraphValue>() != nullptr;
        })) {
      return;
    }
    for (const ValueUse& product : products) {
      product.node->op = "millrace::masked_scale";
      product.node->arguments.emplace_back(division != nullptr ? 1 / *operand : *operand);
      product.node->arguments.push_back(cast->arguments[1]);
    }
    pass_through(*cast);
    pass_through(*scaling);
  }

  // Of the node's result, past operators that only rearrange it.
  std::vector<ValueUse> uses_after_moves(const GraphNode& node) const {
    if (node.outputs.size() != 1) {
      return {ValueUse()};
    }
    std::vector<ValueUse> uses = flow_.uses(node.outputs[0]);
    if (uses.size() == 1 && (uses[0].is("aten::reshape", 0) || uses[0].is("aten::clone", 0))) {
      return uses_after_moves(*uses[0].node);
    }
    return uses;
  }

  // The only reader of the node's result, if its name starts with `op`. Otherwise null.
  GraphNode* next(const GraphNode* node, std::string_view op) const {
    if (node == nullptr) {
      return nullptr;
    }
    const std::vector<ValueUse> uses = uses_after_moves(*node);
    const bool matches = uses.size() == 1 && uses[0].node != nullptr && uses[0].argument == 0 &&
                         uses[0].node->op.starts_with(op);
    return matches ? uses[0].node : nullptr;
  }

  static std::optional<double> positive_operand(const GraphNode* node) {
    const c10::IValue* number = node != nullptr && node->arguments.size() == 2
                                    ? node->arguments[1].as<c10::IValue>()
                                    : nullptr;
    if (number != nullptr && number->isDouble() && number->toDouble() > 0) {
      return number->toDouble();
    }
    return std::nullopt;
  }

  static bool is_floating_dtype(const GraphArgument& argument) {
    const auto* dtype = argument.as<c10::IValue>();
    return dtype != nullptr && dtype->isInt() && at::isFloatingType(dtype->toScalarType());
  }

  static void pass_through(GraphNode& node) {
    node.op = "aten::alias";
    node.arguments.resize(1);
  }

  DataFlow flow_;
};

}  // namespace

void use_keyed_dropout(LayerGraphs& layer) { DropoutRewrite(layer).run(); }

}  // namespace millrace::internal
