#include "millrace/model/transforms/value_shapes.h"

#include <algorithm>
#include <span>
#include <stdexcept>
#include <string>
#include <utility>

#include "millrace/model/ir/node_arguments.h"

namespace millrace::internal {
namespace {

// Multiplies the sizes. Throws if one is not positive, or well before the product overflows.
int64_t checked_product(std::span<const int64_t> sizes) {
  constexpr int64_t kMostElements = int64_t{1} << 50;
  int64_t product = 1;
  for (const int64_t size : sizes) {
    if (size < 1 || size > kMostElements / product) {
      throw std::out_of_range("not a shape of a block");
    }
    product *= size;
  }
  return product;
}

class NodeShapes {
 public:
  NodeShapes(const GraphNode& node, SymbolValues symbols, const ValueShapes& known)
      : node_(node), symbols_(symbols), known_(known) {}

  // Returns the shapes of the node's first outputs; none if they are unknown.
  std::vector<ValueShape> results() const {
    try {
      std::vector<ValueShape> shapes = several();
      std::ranges::for_each(shapes, checked_product);
      return shapes;
    } catch (const std::out_of_range&) {
      return {};
    }
  }

 private:
  std::vector<ValueShape> several() const {
    const std::string& op = node_.op;
    if (op == "aten::split.Tensor" || op == "aten::split_with_sizes") {
      return pieces();
    }
    if (op == "aten::unbind.int") {
      return std::vector<ValueShape>(node_.outputs.size(), without_dim());
    }
    if (is_fused_attention(op)) {
      const ValueShape& query = operand(0);
      return {query, {query.at(0), query.at(1), query.at(2)}};
    }
    if (is_fused_attention_backward(op)) {
      return {operand(1), operand(2), operand(3)};
    }
    if (op == "millrace::attention") {
      return {per_query({operand(2).at(3)}), per_query({})};
    }
    if (op == "millrace::attention_backward") {
      return {operand(0), operand(1), operand(2), per_query({operand(1).at(2)})};
    }
    if (op == "millrace::dequantize") {
      ValueShape shape = operand(0);
      shape[wrap_dim(-1, shape.size())] = integer(node_.arguments.at(2));
      return {shape};
    }
    if (op == "millrace::rms_norm") {
      ValueShape per_row = operand(0);
      per_row[wrap_dim(-1, per_row.size())] = 1;
      return {operand(0), per_row};
    }
    if (op == "millrace::rms_norm_backward" || op == "millrace::rotary") {
      return {operand(0)};
    }
    return {op == "millrace::rms_norm_weight_gradient" ? operand(1) : one()};
  }

  ValueShape per_query(ValueShape shape) const {
    const ValueShape& query = operand(0);
    shape.insert(shape.begin(), {query.at(0), query.at(1), query.at(2)});
    return shape;
  }

  ValueShape one() const {
    using Rule = ValueShape (NodeShapes::*)() const;
    static const std::map<std::string, Rule> rules = {
        {"aten::expand", &NodeShapes::expanded},
        {"aten::t", &NodeShapes::permuted},
        {"aten::transpose.int", &NodeShapes::permuted},
        {"aten::permute", &NodeShapes::permuted},
        {"aten::unsqueeze", &NodeShapes::with_dim},
        {"aten::stack", &NodeShapes::with_dim},
        {"aten::select.int", &NodeShapes::without_dim},
        {"aten::slice.Tensor", &NodeShapes::sliced},
        {"aten::select_backward", &NodeShapes::given},
        {"aten::slice_backward", &NodeShapes::given},
        {"aten::cat", &NodeShapes::concatenated},
        {"aten::sum.dim_IntList", &NodeShapes::reduced},
        {"aten::mean.dim", &NodeShapes::reduced},
        {"aten::mm", &NodeShapes::multiplied},
        {"aten::addmm", &NodeShapes::multiplied},
        {"aten::bmm", &NodeShapes::multiplied},
        {"aten::baddbmm", &NodeShapes::multiplied}};
    if (is_reshape(node_.op)) {
      return reshaped();
    }
    if (softmax_dim_argument(node_.op) || is_elementwise(node_.op)) {
      return broadcast();
    }
    return (this->*rules.at(node_.op))();
  }

  const ValueShape& operand(std::size_t argument) const {
    return known_.at(values_in(node_.arguments.at(argument)).at(0));
  }

  ValueShape covered(const Dimensions& sizes) const {
    const ValueShape& shape = known_.at(sizes.of);
    const auto [begin, end] = covered_dims(sizes, shape.size());
    return at::IntArrayRef(shape).slice(begin, end - begin).vec();
  }

  int64_t integer(const GraphArgument& argument) const {
    if (const auto* size = argument.as<SizeExpression>()) {
      return constant_of(GraphArgument(c10::IValue(size->evaluate(symbols_))));
    }
    const auto* sizes = argument.as<Dimensions>();
    return sizes != nullptr ? checked_product(covered(*sizes)) : constant_of(argument);
  }

  // The list in the second argument.
  ValueShape given() const {
    ValueShape sizes;
    for (const GraphArgument& item : list_at(node_, 1)) {
      const auto* several = item.as<Dimensions>();
      const ValueShape more =
          several != nullptr && !several->product ? covered(*several) : ValueShape{integer(item)};
      sizes.insert(sizes.end(), more.begin(), more.end());
    }
    return sizes;
  }

  ValueShape broadcast() const {
    std::vector<const ValueShape*> operands;
    for (const GraphValue value : reads_of(node_)) {
      if (const auto found = known_.find(value); found != known_.end()) {
        operands.push_back(&found->second);
      }
    }
    ValueShape result = *operands.at(0);
    for (const ValueShape* shape : operands) {
      result.insert(result.begin(), std::max(result.size(), shape->size()) - result.size(), 1);
      std::transform(shape->rbegin(), shape->rend(), result.rbegin(), result.rbegin(),
                     [](int64_t a, int64_t b) { return std::max(a, b); });
    }
    return result;
  }

  ValueShape reshaped() const {
    ValueShape shape = given();
    if (const auto open = std::ranges::find(shape, -1); open != shape.end()) {
      *open = 1;
      *open = checked_product(operand(0)) / checked_product(shape);
    }
    return shape;
  }

  ValueShape expanded() const {
    ValueShape shape = given();
    const ValueShape& own = operand(0);
    for (std::size_t d = 0; d < shape.size(); ++d) {
      shape[d] = shape[d] == -1 ? own.at(d + own.size() - shape.size()) : shape[d];
    }
    return shape;
  }

  ValueShape permuted() const {
    ValueShape shape;
    for (const std::size_t dim : permutation_of(node_, operand(0).size())) {
      shape.push_back(operand(0)[dim]);
    }
    return shape;
  }

  ValueShape with_dim() const {
    ValueShape shape = operand(0);
    const std::size_t dim = wrap_dim(constant_of(node_.arguments.at(1)), shape.size() + 1);
    shape.insert(shape.begin() + static_cast<std::ptrdiff_t>(dim),
                 std::ssize(values_in(node_.arguments[0])));
    return shape;
  }

  std::size_t dim_at(std::size_t argument) const {
    return wrap_dim(constant_of(node_.arguments.at(argument)), operand(0).size());
  }

  ValueShape without_dim() const {
    ValueShape shape = operand(0);
    shape.erase(shape.begin() + static_cast<std::ptrdiff_t>(dim_at(1)));
    return shape;
  }

  ValueShape sliced() const {
    ValueShape shape = operand(0);
    int64_t& size = shape[dim_at(1)];
    const auto bound = [&](std::size_t argument, int64_t absent) {
      const GraphArgument& index = node_.arguments.at(argument);
      const int64_t value = is_none(index) ? absent : integer(index);
      return std::clamp<int64_t>(value < 0 ? value + size : value, 0, size);
    };
    const int64_t span = bound(3, size) - bound(2, 0);
    size = span < 1 ? 0 : 1 + (span - 1) / std::max<int64_t>(1, integer(node_.arguments.at(4)));
    return shape;
  }

  std::vector<ValueShape> pieces() const {
    std::vector<ValueShape> shapes(node_.outputs.size(), operand(0));
    const std::size_t dim = dim_at(2);
    int64_t left = operand(0)[dim];
    for (std::size_t i = 0; i < shapes.size(); ++i) {
      const int64_t wanted =
          node_.op == "aten::split.Tensor" ? integer(node_.arguments[1]) : given().at(i);
      shapes[i][dim] = std::clamp<int64_t>(wanted, 0, left);
      left -= shapes[i][dim];
    }
    return shapes;
  }

  ValueShape concatenated() const {
    ValueShape shape = operand(0);
    const std::size_t dim = dim_at(1);
    shape[dim] = 0;
    for (const GraphValue value : values_in(node_.arguments[0])) {
      shape[dim] += known_.at(value).at(dim);
      checked_product(shape);
    }
    return shape;
  }

  ValueShape reduced() const {
    const ValueShape& own = operand(0);
    const std::vector<bool> is_reduced = reduced_dims(node_, own.size());
    ValueShape shape;
    for (std::size_t d = 0; d < own.size(); ++d) {
      if (!is_reduced[d] || constant_of(node_.arguments.at(2)) != 0) {
        shape.push_back(is_reduced[d] ? 1 : own[d]);
      }
    }
    return shape;
  }

  // A matrix without a shape is taken to have one row per sample.
  ValueShape multiplied() const {
    const std::size_t left = node_.op == "aten::addmm" || node_.op == "aten::baddbmm" ? 1 : 0;
    const ValueShape& right = operand(left + 1);
    if (node_.op == "aten::bmm" || node_.op == "aten::baddbmm") {
      return {operand(left).at(0), operand(left).at(1), right.at(2)};
    }
    const auto found = known_.find(value_at(node_, left));
    const bool is_matrix = found != known_.end() && found->second.size() == 2;
    return {is_matrix ? found->second[0] : symbols_.front(), right.at(1)};
  }

  const GraphNode& node_;
  SymbolValues symbols_;
  const ValueShapes& known_;
};

}  // namespace

void infer_shapes(const Graph& graph, SymbolValues symbols, ValueShapes& shapes) {
  for (const GraphNode& node : graph.nodes) {
    std::vector<ValueShape> results = NodeShapes(node, symbols, shapes).results();
    for (std::size_t i = 0; i < std::min(results.size(), node.outputs.size()); ++i) {
      if (node.outputs[i].defined()) {
        shapes[node.outputs[i]] = std::move(results[i]);
      }
    }
  }
}

}  // namespace millrace::internal
