#include <algorithm>
#include <map>
#include <stdexcept>
#include <vector>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/transforms/tiled_layer.h"

namespace millrace::internal {
namespace {

constexpr int64_t kMaxWindowRows = 1 << 16;  // so that no product overflows

// Throws std::out_of_range at the first node without a window.
class RowWindowFinder {
 public:
  RowWindowFinder(const LayerDefinition& layer, const LayerGraphs& graphs, ImageAxis axis)
      : axis_(axis == ImageAxis::kRows ? 0 : 1) {
    windows_[graphs.inputs.at(0)] = RowWindow{};
    for (std::size_t w = 0; w < layer.parameters.size(); ++w) {
      shapes_[graphs.weights.at(w)] = layer.parameters[w].shape;
    }
    for (const auto& [value, constant] : graphs.constants) {
      shapes_[value] = constant.stored.sizes().vec();
    }
  }

  RowWindow of_output(const Graph& forward) {
    for (const GraphNode& node : forward.nodes) {
      const RowWindow window = is_elementwise(node.op) ? joined(node) : chained(node);
      windows_[node.outputs.at(0)] = window;
    }
    return windows_.at(forward.outputs.at(0));
  }

 private:
  static void expect(bool holds) {
    if (!holds) {
      throw std::out_of_range("the node has no row window");
    }
  }

  int64_t height_at(const GraphNode& node, std::size_t argument) const {
    const GraphList& sizes = list_at(node, argument);
    const int64_t height = constant_of(sizes.at(sizes.size() == 1 ? 0 : axis_));
    expect(height >= 0 && height <= kMaxWindowRows);
    return height;
  }

  RowWindow own_window(const GraphNode& node) const {
    if (node.op == "aten::convolution") {
      const std::vector<int64_t>& shape = shapes_.at(value_at(node, 1));
      expect(shape.size() == 4 && equals_integer(node.arguments.at(6), 0));  // not transposed
      return {(shape[2 + axis_] - 1) * height_at(node, 5) + 1, height_at(node, 3),
              height_at(node, 4)};
    }
    const bool is_max = node.op == "aten::max_pool2d_with_indices";
    expect(is_max || node.op == "aten::avg_pool2d");
    expect(equals_integer(node.arguments.at(is_max ? 5 : 4), 0));  // no ceil_mode
    return {(height_at(node, 1) - 1) * (is_max ? height_at(node, 4) : 1) + 1,
            height_at(node, list_at(node, 2).empty() ? 1 : 2), height_at(node, 3)};
  }

  RowWindow chained(const GraphNode& node) const {
    const RowWindow own = own_window(node);
    const RowWindow before = windows_.at(value_at(node, 0));
    expect(own.stride > 0 && own.padding < own.size &&
           std::max({own.size, before.size, before.stride}) <= kMaxWindowRows);
    return {before.size + (own.size - 1) * before.stride, before.stride * own.stride,
            before.padding + own.padding * before.stride};
  }

  // The branches of a residual block have windows with one centre.
  RowWindow joined(const GraphNode& node) const {
    const GraphValues operands = reads_of(node);
    RowWindow widest = windows_.at(operands.at(0));
    for (const GraphValue operand : operands) {
      const RowWindow other = windows_.at(operand);
      expect(other.stride == widest.stride &&
             other.size - 2 * other.padding == widest.size - 2 * widest.padding);
      widest = other.size > widest.size ? other : widest;
    }
    return widest;
  }

  std::size_t axis_;
  std::map<GraphValue, RowWindow> windows_;
  std::map<GraphValue, std::vector<int64_t>> shapes_;  // of weights
};

// Whether a backward node runs on images of any height. The empty tensor stands for a weight.
bool takes_any_height(const GraphNode& node) {
  return node.op.ends_with("_backward") || node.op == "aten::empty.memory_format" ||
         node.op == "aten::scalar_tensor" || is_elementwise(node.op);
}

}  // namespace

std::optional<RowWindow> find_row_window(const LayerDefinition& layer, ImageAxis axis) {
  const LayerGraphs graphs = layer.graphs(layer.num_inputs);
  if (!std::ranges::all_of(graphs.input_gradient.nodes, takes_any_height) ||
      !std::ranges::all_of(graphs.weight_gradient.nodes, takes_any_height)) {
    return std::nullopt;
  }
  try {
    return RowWindowFinder(layer, graphs, axis).of_output(graphs.forward);
  } catch (const std::out_of_range&) {
    return std::nullopt;
  }
}

}  // namespace millrace::internal
