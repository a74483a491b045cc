#include "millrace/model/passes/keyed_dropout.h"

#include <ATen/Context.h>
#include <ATen/InferSize.h>
#include <ATen/ops/_fused_dropout.h>
#include <ATen/ops/native_dropout_backward.h>
#include <c10/util/accumulate.h>

#include <algorithm>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "millrace/model/float32_mode.h"
#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/ops/operators.h"
#include "millrace/model/ops/random_words.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

// The arguments of millrace::keep_mask, from `first` on.
struct MaskDraw {
  MaskDraw(const KernelCall& call, std::size_t first)
      : size(call.arguments[first].toIntVector()),
        draws(uniform_draws(size, call.integer(first + 1), call.integer(first + 2),
                            call.tensor(first + 3))),
        keep(call.arguments[first + 4].toDouble()) {}

  // The mask that the CPU draws.
  at::Tensor on(at::Device device) const {
    return RandomWords(draws, device).uniform_below(static_cast<float>(keep)).view(size);
  }

  std::vector<int64_t> size;
  kernels::UniformDraws draws;
  double keep;
};

// The arguments of millrace::masked_scale, apart from the mask.
struct MaskProduct {
  explicit MaskProduct(const KernelCall& call)
      : self(call.tensor(0)),
        scale(call.arguments[2].toDouble()),
        traced(call.arguments[3].toScalarType()),
        is_lowered(traced == at::kFloat && call.context.store->precision() != Precision::kFull &&
                   self.scalar_type() == call.context.store->compute_dtype()) {}

  // Whether it neither broadcasts nor promotes.
  bool is_plain(at::IntArrayRef mask_shape) const {
    return self.sizes().equals(mask_shape) && (self.scalar_type() == traced || is_lowered);
  }
  at::Tensor with(const at::Tensor& mask) const {
    return is_plain(mask.sizes()) ? at::native_dropout_backward(self, mask, scale)
                                  : self.mul(mask.to(traced).mul_(scale));
  }

  at::Tensor self;
  double scale;
  at::ScalarType traced;
  bool is_lowered;
};

Tensors keep_mask_kernel(const KernelCall& call) {
  return {MaskDraw(call, 0).on(call.context.device())};
}

Tensors masked_scale_kernel(const KernelCall& call) {
  return {MaskProduct(call).with(call.tensor(1))};
}

Tensors draw_and_scale_kernel(const KernelCall& call) {
  const MaskProduct product(call);
  const MaskDraw draw(call, 4);
  std::vector<int64_t> shape = call.arguments[1].toIntVector();
  if (std::ranges::contains(shape, -1)) {
    shape = at::infer_size(shape, c10::multiply_integers(draw.size));
  }
  if (product.is_plain(shape) && product.scale == 1 / draw.keep &&
      can_fuse_dropout(product.self, call.context)) {
    return fused_dropout(product.self, draw.keep, draw.draws.key_of(0));
  }
  const at::Tensor mask = draw.on(call.context.device())
                              .view(-1)
                              .narrow(0, 0, c10::multiply_integers(shape))
                              .view(shape);
  return {product.with(mask), mask};
}

const InternalOperator kKeepMaskOperator(
    "millrace::keep_mask(SymInt[] size, int batch_dim, int site, Tensor key, float keep) -> Tensor",
    &keep_mask_kernel);
const InternalOperator kMaskedScaleOperator(
    "millrace::masked_scale(Tensor self, Tensor mask, float scale, int dtype) -> Tensor",
    &masked_scale_kernel);
// Both at once. Returns the product, and the mask in `shape`, which is smaller on packed rows.
const InternalOperator kDrawAndScaleOperator(
    "millrace::draw_and_scale(Tensor self, SymInt[] shape, float scale, int dtype, SymInt[] size, "
    "int batch_dim, int site, Tensor key, float keep) -> (Tensor, Tensor)",
    &draw_and_scale_kernel);

class DropoutRewrite {
 public:
  explicit DropoutRewrite(LayerGraphs& layer) : layer_(layer), index_(layer, Casts::kTransparent) {}

  void run() const {
    bool has_dropout = false;
    for (GraphNode* draw : all_nodes(layer_)) {
      GraphNode* less = draw->op == "millrace::uniform" ? next(draw, "aten::lt.") : nullptr;
      if (const std::optional<double> keep = positive_operand(less)) {
        draw->op = "millrace::keep_mask";
        draw->arguments.emplace_back(*keep);
        pass_through(*less);
        fuse_products(*draw, next(less, "aten::_to_copy"));
        has_dropout = true;
      }
    }
    if (has_dropout) {
      prune_layer(layer_);
    }
  }

 private:
  void fuse_products(GraphNode& draw, GraphNode* cast) const {
    GraphNode* division = next(cast, "aten::div.");
    GraphNode* scaling = division != nullptr ? division : next(cast, "aten::mul.");
    const std::optional<double> operand = positive_operand(scaling);
    if (!operand || !is_floating_dtype(cast->arguments[1])) {
      return;
    }
    const std::vector<ValueUse> products = uses_after_moves(*scaling);
    if (products.empty() || !std::ranges::all_of(products, [](const ValueUse& use) {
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
    draw_in_product(draw, *products.front().node);
  }

  // Lets the first product draw and supply the mask, which leaves the nodes from `draw` on unused.
  void draw_in_product(GraphNode& draw, GraphNode& product) const {
    const GraphValue mask = index_.source(product.arguments[1]);
    if (mask != *product.arguments[1].as<GraphValue>()) {
      return;  // a cast reads it earlier
    }
    product.op = "millrace::draw_and_scale";
    product.arguments[1] = draw.arguments[0];
    product.arguments.insert(product.arguments.end(), draw.arguments.begin(), draw.arguments.end());
    product.outputs.push_back(mask);
    GraphNode* node = &draw;
    while (node->outputs[0] != mask) {
      node = index_.uses(node->outputs[0]).front().node;
      if (node->op == "aten::reshape") {
        product.arguments[1] = node->arguments[1];
      } else if (node->op == "millrace::pack_rows") {
        GraphList sizes = list_at(product, 1);
        for (const int64_t axis : {0, 1}) {
          sizes.at(wrap_dim(constant_of(node->arguments[2 + axis]), sizes.size())) =
              Dimensions{value_at(*node, 1), axis, axis + 1, /*product=*/true};
        }
        product.arguments[1] = std::move(sizes);
      }
    }
    node->outputs[0] = layer_.new_value();
  }

  // The uses of the node's result, past operators that only rearrange or pack it.
  std::vector<ValueUse> uses_after_moves(const GraphNode& node) const {
    if (node.outputs.size() != 1) {
      return {ValueUse()};
    }
    std::vector<ValueUse> uses = index_.uses(node.outputs[0]);
    if (uses.size() == 1 && (uses[0].is("aten::reshape", 0) || uses[0].is("aten::clone", 0) ||
                             uses[0].is("millrace::pack_rows", 0))) {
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

  LayerGraphs& layer_;
  UseDefIndex index_;
};

}  // namespace

bool can_fuse_dropout(const at::Tensor& input, const LayerContext& context) {
  return !exact_kernels() && context.peers == nullptr && input.numel() > 0;
}

// at::native_dropout runs the same kernel, but on the default generator, from which the user's
// thread may draw at the same time.
Tensors fused_dropout(const at::Tensor& input, double keep, const RandomKey& key) {
  const at::Device device = input.device();
  at::Generator generator = at::globalContext()
                                .getAcceleratorHooksInterface(device.type())
                                .getNewGenerator(device.index());
  generator.set_current_seed(key.value());
  const auto [output, mask] = at::_fused_dropout(input, keep, std::move(generator));
  return {output, mask.view(at::kBool)};
}

// Makes builtin dropout save its mask, which the CPU draws again in the backward pass. A fused
// kernel's draws also depend on its operand's dtype and alignment, so a second mask could differ.
void save_dropout_masks(LoweredLayer& layer) {
  const auto site = [](const GraphNode& node) {
    return node.arguments[2].as<c10::IValue>()->toStringRef();
  };
  std::map<std::string, GraphValue> masks;
  for (GraphNode& node : layer.forward.nodes) {
    if (node.op == "millrace::dropout") {
      node.op = "millrace::dropout_with_mask";
      masks[site(node)] = node.outputs.emplace_back(layer.new_value());
    }
  }
  for (Graph* graph : {&layer.input_gradient, &layer.weight_gradient}) {
    for (GraphNode& node : graph->nodes) {
      if (node.op == "millrace::dropout") {
        const double keep = 1 - node.arguments[1].as<c10::IValue>()->toDouble();
        node.op = "aten::native_dropout_backward";
        node.arguments = GraphList{node.arguments[0], masks.at(site(node)), 1 / keep};
      }
    }
  }
}

// Fuses the dropout of converted layers, which is traced as x * (cast(uniform < keep) / keep). The
// layer then saves a boolean mask for its backward pass.
void fuse_dropout(LoweredLayer& layer) { DropoutRewrite(layer).run(); }

}  // namespace millrace::internal
