// A vocabulary projection and its cross-entropy, computed for a chunk of rows at a time, so that
// the logits never exist as a whole.
//
// The forward pass also computes the projection's gradients while it has a chunk's logits, and the
// backward pass only scales them. No product is repeated. The input gradient therefore comes from
// the forward pass's weights; see LayerContext::backward_follows.
#include <ATen/core/Reduction.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/scalar_tensor.h>

#include <algorithm>
#include <map>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/arguments.h"
#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/ops/cpu/matmul.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/ops/quantized.h"
#include "millrace/model/passes/cross_entropy.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

// Enough to hide the cost of reading the weight again for each chunk.
constexpr int64_t kLossChunkRows = 256;
constexpr int64_t kLeastChunkedLogits = 8 << 20;

// The results of millrace::linear_cross_entropy. The gradients are those of the loss itself.
enum LossResult : std::size_t {
  kLossSum,
  kTargetCount,
  kInputResult,
  kWeightResult,  // [depth, classes], or its transpose with `classes_first`
  kBiasResult,    // [1, classes]
  kNumLossResults
};

struct LossTotal {
  double loss = 0;
  double count = 0;

  // Overwrites the logits with their gradient.
  void add(const at::Tensor& logits, const at::Tensor& target, int64_t ignore_index) {
    std::vector<std::optional<double>> losses(logits.size(0));
    auto* rows = logits.data_ptr<float>();
    parallel_ranges(logits.size(0), logits.size(1), [&](int64_t begin, int64_t end) {
      for (int64_t r = begin; r < end; ++r) {
        float* out = rows + r * logits.size(1);
        if (const auto row = logit_row(logits, target, r, ignore_index)) {
          const kernels::RowLoss found = kernels::cross_entropy_loss(*row);
          kernels::cross_entropy_gradient(*row, found.sums, 1.0, out);
          losses[r] = found.loss;
        } else {
          std::fill_n(out, logits.size(1), 0.0F);
        }
      }
    });
    for (const std::optional<double>& of_row : losses) {
      loss += of_row.value_or(0);
      count += of_row ? 1 : 0;
    }
  }
};

Tensors linear_cross_entropy(const KernelCall& call) {
  const at::Tensor& input = call.tensor(0);
  const at::Tensor& weight = call.tensor(1);
  const at::Tensor given_bias = tensor_or_undefined(call.arguments[2]);
  const at::Tensor bias = given_bias.defined() ? given_bias.contiguous() : given_bias;
  const at::Tensor target = call.tensor(3).to(at::kLong);
  const bool classes_first = call.arguments[5].toBool();
  TORCH_CHECK(is_cpu_float(input, 2) && target.dim() == 1 && target.size(0) == input.size(0),
              "expected a float32 matrix and one target per row");
  const std::optional<QuantizedMatrix> quantized =
      call.arguments[6].isNone()
          ? std::nullopt
          : std::optional(read_quantized_arguments(weight, c10::ArrayRef(call.arguments).slice(6)));
  const int64_t rows = input.size(0);
  const int64_t chunks = (rows + kLossChunkRows - 1) / kLossChunkRows;
  Tensors results(kNumLossResults);
  Tensors input_gradients;
  LossTotal total;
  for (int64_t chunk = 0; chunk < chunks; ++chunk) {
    const int64_t first = chunk * rows / chunks;
    const int64_t count = (chunk + 1) * rows / chunks - first;
    const at::Tensor x = input.narrow(0, first, count);
    const at::Tensor scores = quantized
                                  ? quantized_product(call.context, x, *quantized, bias)
                                  : matrix_product(call.context, x, weight, bias).contiguous();
    total.add(scores, target.narrow(0, first, count), call.integer(4));
    if (call.needs_output(kInputResult)) {
      input_gradients.push_back(quantized ? quantized_product(call.context, scores, quantized->t())
                                          : matrix_product(call.context, scores, weight.t()));
    }
    if (call.needs_output(kWeightResult)) {
      const at::Tensor left = (classes_first ? scores : x).t();
      const at::Tensor& right = classes_first ? x : scores;
      if (chunk == 0) {
        results[kWeightResult] = matrix_product(call.context, left, right);
      } else {
        add_matrix_product(call.context, results[kWeightResult], left, right);
      }
    }
    if (call.needs_output(kBiasResult)) {
      const at::Tensor part = scores.sum(0, /*keepdim=*/true);
      results[kBiasResult] = chunk == 0 ? part : results[kBiasResult].add(part);
    }
  }
  results[kLossSum] = at::scalar_tensor(total.loss, input.options());
  results[kTargetCount] = at::scalar_tensor(total.count, input.options());
  results[kInputResult] = input_gradients.empty() ? at::Tensor() : at::cat(input_gradients);
  return results;
}

// With a `format`, the weight is the codes of a quantized matrix.
const InternalOperator kLinearCrossEntropyOperator(
    "millrace::linear_cross_entropy(Tensor input, Tensor weight, Tensor? bias, Tensor target, "
    "int ignore_index, bool classes_first, str? format=None, int columns=0, int? rounding=None, "
    "int? second_rounding=None, bool transposed=False) -> (Tensor, Tensor, Tensor, Tensor, Tensor)",
    &linear_cross_entropy);

// A value, or its transpose.
struct MatrixOperand {
  GraphValue value{};
  bool transposed = false;

  MatrixOperand t() const { return {value, !transposed}; }
  bool operator==(const MatrixOperand&) const = default;
};

// Whether a forward pass should use the variant: it is in float32, and chunks save enough memory.
struct ChunkingCondition {
  MatrixOperand weight;
  GraphValue bias;
  CompiledArgument rows;
  int64_t classes;
  bool holds_weight_gradient;
  GraphValue symbols;
  std::map<GraphValue, GraphConstant> constants;

  bool operator()(const Tensors& values) const {
    const std::vector<int64_t> sizes = float_sizes(weight.value, values);
    if (sizes.size() != 2 || sizes[weight.transposed ? 0 : 1] != classes ||
        (bias.defined() && float_sizes(bias, values) != std::vector{classes})) {
      return false;
    }
    const int64_t count = rows(values, symbols_in(values[symbols.index])).toInt();
    // The weight gradient is as large as this many rows of logits.
    const int64_t held = holds_weight_gradient ? sizes[weight.transposed ? 1 : 0] : 0;
    return count >= held + 2 * kLossChunkRows && count * classes >= kLeastChunkedLogits;
  }

  // Empty unless it is a float32 weight, input or constant.
  std::vector<int64_t> float_sizes(GraphValue value, const Tensors& values) const {
    const auto constant = constants.find(value);
    if (constant != constants.end() && constant->second.dtype == at::kFloat) {
      return constant->second.stored.sizes().vec();
    }
    const at::Tensor& tensor = values[value.index];
    return is_cpu_float(tensor) ? tensor.sizes().vec() : std::vector<int64_t>();
  }
};

class LossChunkingPass {
 public:
  // `loss` is a millrace::cross_entropy of the layer.
  LossChunkingPass(LayerGraphs& layer, const GraphNode& loss)
      : layer_(layer), loss_(loss), index_(layer), graphs_(layer) {}

  // Null if the layer does not have the pattern.
  std::shared_ptr<LayerVariant> run() {
    const GraphList* shape = shape_of_logits();
    if (shape == nullptr || !find_projection()) {
      return nullptr;
    }
    rewrite_backward(layer_.input_gradient, graphs_.input_gradient);
    rewrite_backward(layer_.weight_gradient, graphs_.weight_gradient);
    rewrite_forward();
    if (!remove_logits()) {
      return nullptr;
    }
    ChunkingCondition condition{
        weight_,
        bias_,
        compile_argument(shape->front(), c10::Argument("rows", c10::IntType::get())),
        constant_of(shape->back()),
        results_[kWeightResult].defined(),
        layer_.symbols,
        constants_with_decoded()};
    LoweredLayer chunked{std::move(graphs_)};
    chunked.has_chunked_loss = true;
    return std::make_shared<LayerVariant>(
        LayerVariant{std::move(chunked), {}, std::move(condition)});
  }

 private:
  // Returns the constants, and the shapes of quantized ones in place of their codes.
  std::map<GraphValue, GraphConstant> constants_with_decoded() const {
    std::map<GraphValue, GraphConstant> constants = layer_.constants;
    for (const GraphNode& node : layer_.forward.nodes) {
      if (node.op == "millrace::dequantize" && constants.contains(node.arguments[0].value())) {
        std::vector<int64_t> shape = constants.at(node.arguments[0].value()).stored.sizes().vec();
        shape[wrap_dim(-1, shape.size())] = constant_of(node.arguments[2]);
        constants[node.outputs.at(0)] = {
            at::empty(shape, at::device(at::kMeta)),
            static_cast<at::ScalarType>(constant_of(node.arguments[5]))};
      }
    }
    return constants;
  }

  GraphValue before_reshapes(const GraphArgument& argument) const {
    const GraphNode* node = index_.producer(argument);
    return node != nullptr && is_reshape(node->op) ? before_reshapes(node->arguments[0])
                                                   : argument.value();
  }

  MatrixOperand operand_of(const GraphArgument& argument) const {
    const GraphNode* node = index_.producer(argument);
    return node != nullptr && node->op == "aten::t" ? operand_of(node->arguments[0]).t()
                                                    : MatrixOperand{argument.value(), false};
  }

  bool is_known_in_advance(const GraphArgument& size) const {
    const auto* read = size.as<Dimensions>();
    return read == nullptr ? size.as<SizeExpression>() != nullptr
                           : read->product && std::ranges::count(layer_.inputs, read->of) > 0;
  }

  // The shape of the logits, if the rows are known in advance and the classes are constant.
  const GraphList* shape_of_logits() const {
    const GraphNode* node = index_.producer(loss_.arguments[0]);
    const GraphList* shape =
        node != nullptr && is_reshape(node->op) ? node->arguments[1].as<GraphList>() : nullptr;
    if (shape == nullptr || shape->size() != 2 || !is_known_in_advance(shape->front())) {
      return nullptr;
    }
    const auto* classes = shape->back().as<c10::IValue>();
    return classes != nullptr && classes->isInt() ? shape : nullptr;
  }

  bool find_projection() {
    const GraphNode* node = index_.producer(before_reshapes(loss_.arguments[0]));
    if (node == nullptr) {
      return false;
    }
    if (node->op == "aten::addmm" && equals_integer(node->arguments[3], 1) &&
        equals_integer(node->arguments[4], 1)) {
      bias_ = node->arguments[0].value();
    }
    if (node->op != "aten::mm" && !bias_.defined()) {
      return false;
    }
    const std::size_t first = bias_.defined() ? 1 : 0;
    factors_ = {node->arguments[first], node->arguments[first + 1]};
    input_ = operand_of(factors_[0]);
    weight_ = operand_of(factors_[1]);
    return input_.value.defined() && weight_.value.defined();
  }

  bool is_gradient(const MatrixOperand& operand, bool transposed) const {
    return gradient_.defined() && operand.transposed == transposed &&
           before_reshapes(operand.value) == gradient_;
  }

  // Which gradient of the projection a backward node computes; kNumLossResults for none.
  LossResult result_of(const GraphNode& node) {
    if (node.op == "aten::sum.dim_IntList") {
      const bool adds_rows = node.arguments[1] == GraphList{0} &&
                             equals_integer(node.arguments[2], 1) && is_none(node.arguments[3]);
      return adds_rows && gradient_matrices_.contains(node.arguments[0].value()) ? kBiasResult
                                                                                 : kNumLossResults;
    }
    if (node.op != "aten::mm") {
      return kNumLossResults;
    }
    const MatrixOperand left = operand_of(node.arguments[0]);
    const MatrixOperand right = operand_of(node.arguments[1]);
    if (is_gradient(left, false) && right == weight_.t()) {
      gradient_matrices_.insert(left.value);
      return kInputResult;
    }
    const bool classes_first = is_gradient(left, true) && right == input_;
    if (results_[kWeightResult].defined() ||
        !(classes_first || (left == input_.t() && is_gradient(right, false)))) {
      return kNumLossResults;
    }
    classes_first_ = classes_first;
    gradient_matrices_.insert(classes_first ? left.value : right.value);
    return kWeightResult;
  }

  void rewrite_backward(const Graph& from, Graph& to) {
    to.nodes.clear();
    const GraphBuilder emit(graphs_, to);
    for (const GraphNode& node : from.nodes) {
      if (node.op == "millrace::cross_entropy_backward" && node.outputs.size() == 1 &&
          node.arguments[0].value() == loss_.outputs[2]) {
        gradient_ = node.outputs.front();
        // Without any target, a mean's factor is infinite, and the gradients must still be zero.
        const GraphValue is_empty = emit("aten::eq.Scalar", {node.arguments[7], 0});
        factor_ = emit("aten::masked_fill.Scalar", {node.arguments[6], is_empty, 0});
      } else if (const LossResult result = result_of(node); result != kNumLossResults) {
        if (!results_[result].defined()) {
          results_[result] = graphs_.new_value();
        }
        to.nodes.push_back(make_node("millrace::scale", {results_[result], factor_}, node.outputs));
      } else {
        to.nodes.push_back(node);
      }
    }
  }

  void rewrite_forward() {
    results_[kLossSum] = loss_.outputs[0];
    results_[kTargetCount] = loss_.outputs[1];
    const auto place = static_cast<std::size_t>(&loss_ - layer_.forward.nodes.data());
    graphs_.forward.nodes[place] = make_node(
        "millrace::linear_cross_entropy",
        {factors_[0], factors_[1], bias_, loss_.arguments[2], loss_.arguments[4], classes_first_},
        results_);
  }

  // Removes the nodes of the logits and their gradient. Returns false if something needs them.
  bool remove_logits() {
    return !prune_layer(graphs_).contains(gradient_) &&
           UseDefIndex(graphs_).producer(before_reshapes(loss_.arguments[0])) == nullptr;
  }

  const LayerGraphs& layer_;
  const GraphNode& loss_;
  const UseDefIndex index_;
  LayerGraphs graphs_;  // the result
  GraphList factors_;   // of the projection, as it reads them
  MatrixOperand input_;
  MatrixOperand weight_;
  GraphValue bias_;
  GraphValue gradient_;         // of the logits
  ValueSet gradient_matrices_;  // its reshapes that are known to be [rows, classes]
  GraphValue factor_;           // the gradient of the loss
  bool classes_first_ = false;
  GraphValues results_ = GraphValues(kNumLossResults);
};

bool is_summed_cross_entropy(const GraphNode& node) {
  return node.op == "millrace::cross_entropy" &&
         (equals_integer(node.arguments[1], 1) || equals_integer(node.arguments[1], -1)) &&
         equals_integer(node.arguments[3], at::Reduction::Sum);
}

}  // namespace

// Adds the chunked variant if a summed loss is the only reader of a product, and only that
// product's backward reads the gradient of the logits.
void chunk_loss(LoweredLayer& layer) {
  const auto loss = std::ranges::find_if(layer.forward.nodes, is_summed_cross_entropy);
  if (loss != layer.forward.nodes.end()) {
    layer.chunked = LossChunkingPass(layer, *loss).run();
  }
}

}  // namespace millrace::internal
