// Makes a layer decode its quantized weights only where, and as far as, their values are needed.
#include <algorithm>
#include <map>
#include <numeric>
#include <stdexcept>
#include <utility>
#include <vector>

#include "millrace/model/compact_tensor.h"
#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

// A value that follows from constant codes by selecting rows, transposing and casting.
struct QuantizedView {
  // The arguments of millrace::dequantize.
  enum Argument : std::size_t { kCodes, kFormat, kColumns, kRounding, kSecondRounding, kDtype };

  GraphList arguments;
  std::size_t rank = 0;
  std::vector<GraphNode> selections{};  // to apply to the codes first
  bool transposed = false;              // in the last two dimensions

  // Each of these returns whether the node's result is such a view too, and then becomes it.
  bool follow(const GraphNode& node) {
    if (node.op == "aten::_to_copy") {
      return is_none(node.arguments.back()) &&
             (is_none(node.arguments[1]) || cast(node.arguments[1]));
    }
    if (node.op == "millrace::autocast") {
      return equals_integer(arguments[kDtype], static_cast<int>(at::kDouble)) ||
             cast(node.arguments[1]);
    }
    if (node.op == "aten::slice.Tensor" || node.op == "aten::select.int") {
      return select(node);
    }
    if (node.op == "aten::expand") {
      return expand(node);
    }
    return node.op == "aten::alias" || node.op == "aten::detach" || transpose(node);
  }

  bool cast(const GraphArgument& to) {
    const auto dtype = static_cast<at::ScalarType>(constant_of(to));
    if (!is_16_bit_float(dtype) && dtype != at::kFloat && dtype != at::kDouble) {
      return false;
    }
    // Values that were rounded to both 16-bit dtypes fit both.
    if (is_16_bit_float(dtype) && to != arguments[kRounding]) {
      arguments[is_none(arguments[kRounding]) ? kRounding : kSecondRounding] = to;
    }
    arguments[kDtype] = to;
    return true;
  }

  bool transpose(const GraphNode& node) {
    std::vector<std::size_t> swapped(rank);
    std::iota(swapped.begin(), swapped.end(), 0);
    std::swap(swapped[rank - 2], swapped[rank - 1]);
    transposed = !transposed;
    return permutation_of(node, rank) == swapped;
  }

  bool select(GraphNode node) {
    std::size_t dim = wrap_dim(constant_of(node.arguments[1]), rank);
    if (transposed && dim + 2 >= rank) {
      dim = 2 * rank - 3 - dim;
    }
    const bool removes_dim = node.op == "aten::select.int";
    if (dim + (removes_dim ? 2 : 1) >= rank) {
      return false;
    }
    node.arguments[1] = static_cast<int64_t>(dim);
    selections.push_back(std::move(node));
    rank -= removes_dim ? 1 : 0;
    return true;
  }

  bool expand(GraphNode node) {
    GraphList sizes = list_at(node, 1);
    if (sizes.size() < rank) {
      return false;
    }
    if (transposed) {
      std::swap(sizes[sizes.size() - 2], sizes.back());
    }
    const bool keeps_columns =
        sizes.back() == arguments[kColumns] || equals_integer(sizes.back(), -1);
    sizes.back() = -1;
    rank = sizes.size();
    node.arguments[1] = std::move(sizes);
    selections.push_back(std::move(node));
    return keeps_columns;
  }

  // Each use selects again, so that nothing is saved for the backward pass.
  GraphValue codes(const GraphBuilder& emit) const {
    GraphValue value = arguments[kCodes].value();
    for (GraphNode node : selections) {
      node.arguments[0] = value;
      value = emit(node.op, std::move(node.arguments));
    }
    return value;
  }

  GraphList with_codes(GraphValue value) const {
    GraphList result = arguments;
    result[kCodes] = value;
    return result;
  }

  GraphValue decoded(const GraphBuilder& emit) const {
    const GraphValue values = emit("millrace::dequantize", with_codes(codes(emit)));
    return transposed ? emit("aten::transpose.int", {values, -2, -1}) : values;
  }

  // Returns the first arguments of millrace::quantized_mm.
  GraphList as_factor(const GraphBuilder& emit) const {
    GraphList result = with_codes(codes(emit));
    result[kDtype] = transposed;
    return result;
  }
};

class QuantizedWeightsPass {
 public:
  explicit QuantizedWeightsPass(LoweredLayer& layer) : layer_(layer) {}

  void run() {
    for (Graph* graph : layer_.graphs()) {
      const GraphBuilder emit(layer_, *graph);
      const auto decoded = [&](GraphValue value) {
        const auto found = views_.find(value);
        return found == views_.end() ? value : found->second.decoded(emit);
      };
      for (GraphNode& node : std::exchange(graph->nodes, {})) {
        if (!record_view(node) && !views_.empty()) {
          read_codes(emit, node);
          replace_values(node.arguments, decoded);
        }
        graph->nodes.push_back(std::move(node));
      }
      std::ranges::transform(graph->outputs, graph->outputs.begin(), decoded);
    }
    if (!views_.empty()) {
      prune_layer(layer_);
    }
  }

 private:
  // Returns null unless that argument is a view of this rank.
  const QuantizedView* view_at(const GraphNode& node, std::size_t argument,
                               std::size_t rank) const {
    const auto found = views_.find(node.arguments[argument].value());
    return found != views_.end() && found->second.rank == rank ? &found->second : nullptr;
  }

  // Returns whether the node's result is a view.
  bool record_view(const GraphNode& node) {
    if (node.arguments.empty() || node.outputs.size() != 1 || !node.outputs.front().defined()) {
      return false;
    }
    const GraphValue first = node.arguments[0].value();
    if (node.op == "millrace::dequantize" && layer_.constants.contains(first)) {
      const auto rank = static_cast<std::size_t>(layer_.constants.at(first).stored.dim());
      return rank >= 2 &&
             views_.emplace(node.outputs.front(), QuantizedView{node.arguments, rank}).second;
    }
    if (!views_.contains(first)) {
      return false;
    }
    try {
      QuantizedView view = views_.at(first);
      return view.follow(node) && views_.emplace(node.outputs.front(), std::move(view)).second;
    } catch (const std::out_of_range&) {
      return false;
    }
  }

  // Replaces an embedding or a product by one that reads codes.
  void read_codes(const GraphBuilder& emit, GraphNode& node) const {
    if (node.op == "aten::embedding") {
      if (const QuantizedView* table = view_at(node, 0, 2);
          table != nullptr && !table->transposed) {
        const GraphValue rows = emit("aten::embedding", {table->codes(emit), node.arguments[1]});
        node = make_node("millrace::dequantize", table->with_codes(rows), node.outputs);
      }
    } else if (layer_.target == Target::kCpu) {
      fuse_product(emit, node);
    }
  }

  void fuse_product(const GraphBuilder& emit, GraphNode& node) const {
    GraphList& given = node.arguments;
    const auto fuse = [&](const QuantizedView* right, const GraphList& operands) {
      if (right != nullptr) {
        GraphList arguments = right->as_factor(emit);
        arguments.insert(arguments.end(), operands.begin(), operands.end());
        node = make_node("millrace::quantized_mm", std::move(arguments), node.outputs);
      }
    };
    if (node.op == "aten::mm" || node.op == "aten::bmm") {
      fuse(view_at(node, 1, node.op == "aten::mm" ? 2 : 3), GraphList(1, given[0]));
    } else if (node.op == "aten::addmm" && equals_integer(given[3], 1) &&
               equals_integer(given[4], 1)) {
      fuse(view_at(node, 2, 2), {given[1], given[0]});
    } else if (node.op == "aten::_grouped_mm" && !is_none(given[2]) && is_none(given[3]) &&
               is_none(given[4])) {
      fuse(view_at(node, 1, 3), {given[0], GraphArgument(), given[2]});
    } else if (node.op == "millrace::linear_cross_entropy" && view_at(node, 1, 2) != nullptr) {
      const GraphList factor = view_at(node, 1, 2)->as_factor(emit);
      given[1] = factor.front();
      std::copy_backward(factor.begin() + 1, factor.end(), given.end());
    }
  }

  LoweredLayer& layer_;
  std::map<GraphValue, QuantizedView> views_;
};

}  // namespace

// The forward graph starts by decoding each quantized constant (convert/layer_reader.cc). After
// this pass, embeddings decode only their rows, products on Millrace's kernels read the codes, and
// any other operator gets a decoded copy of its own.
void use_quantized_weights(LoweredLayer& layer) { QuantizedWeightsPass(layer).run(); }

}  // namespace millrace::internal
