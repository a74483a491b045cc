#include "millrace/methods/accelerator/torch/product_finder.h"

#include <algorithm>
#include <array>
#include <string_view>

#include "millrace/model/ir/node_arguments.h"

namespace millrace::internal {
namespace {

bool has_matrix_product(const std::string& op) {
  constexpr std::array kParts = {"::mm", "addmm",     "bmm",  "::mv",
                                 "conv", "attention", "lstm", "rnn"};
  return std::ranges::any_of(
      kParts, [&op](const char* part) { return op.find(part) != std::string::npos; });
}

// Its arguments are input, weight, bias, stride, padding, dilation, transposed, output padding and
// groups.
bool is_mappable_convolution(const GraphNode& node) {
  return node.op == "aten::convolution" && equals_integer(node.arguments.at(6), 0) &&
         list_at(node, 3).size() <= 2;
}

accelerator::SlidingWindow convolution_window(const GraphNode& node, const at::Tensor& weight,
                                              std::size_t dim) {
  const auto along = [&](std::size_t argument) {
    const GraphList& values = list_at(node, argument);
    return constant_of(values.at(values.size() == 1 ? 0 : dim));
  };
  return {weight.sizes().at(2 + dim), along(3), along(4), along(5)};
}

accelerator::FeatureMap feature_map_of(const at::Tensor& tensor, bool is_linear) {
  return {tensor.size(1), tensor.size(is_linear ? 0 : 2), tensor.dim() > 3 ? tensor.size(3) : 1};
}

std::string without_weight_suffix(const std::string& name) {
  constexpr std::string_view kSuffix = ".weight";
  return name.ends_with(kSuffix) ? name.substr(0, name.size() - kSuffix.size()) : name;
}

}  // namespace

ProductFinder::ProductFinder(const Layer& layer, const LayerGraphs& graphs,
                             const ActivationOrigins& inputs, accelerator::Network& network)
    : name_(layer.name()), graphs_(graphs), network_(network) {
  for (std::size_t i = 0; i < graphs.inputs.size(); ++i) {
    if (inputs.at(i).has_value()) {
      origins_[graphs.inputs[i]] = *inputs[i];
    }
  }
  const std::vector<ParameterSpec> parameters = layer.parameters();
  for (std::size_t p = 0; p < parameters.size(); ++p) {
    weight_names_[graphs.weights.at(p)] =
        without_weight_suffix(layer.tensor_name(parameters[p].name));
  }
  for (const GraphNode& node : graphs.forward.nodes) {
    visit(node);
  }
}

void ProductFinder::visit(const GraphNode& node) {
  const GraphValues operands = values_in(GraphArgument(node.arguments));
  std::optional<ActivationOrigin> origin = add_product(node);
  if (!origin.has_value()) {
    origin = merge(operands);
    if (origin.has_value() && has_matrix_product(node.op)) {
      origin->mixes_positions = true;
      network_.uncounted.insert(node.op);
    }
  }
  for (const GraphValue output : node.outputs) {
    if (output.defined() && origin.has_value()) {
      origins_[output] = *origin;
    } else if (output.defined() && !operands.empty() && weight_names_.contains(operands[0])) {
      weight_names_[output] = weight_names_.at(operands[0]);
    }
  }
}

// If the node multiplies an activation by a weight.
std::optional<ActivationOrigin> ProductFinder::add_product(const GraphNode& node) {
  const bool is_linear = node.op == "aten::mm" || node.op == "aten::addmm";
  if (!is_linear && !is_mappable_convolution(node)) {
    return std::nullopt;
  }
  const std::size_t first = node.op == "aten::addmm" ? 1 : 0;
  const GraphValue input = value_at(node, first);
  const GraphValue weight = value_at(node, first + 1);
  if (!origins_.contains(input) || origins_.contains(weight) || !node.outputs.at(0).defined()) {
    return std::nullopt;
  }
  const std::size_t layer = network_.layers.size();
  network_.layers.push_back(
      {.name = weight_names_.contains(weight) ? weight_names_.at(weight) : name_,
       .source = origins_.at(input).layer,
       .is_linear = is_linear,
       .needs_whole_input = origins_.at(input).mixes_positions});
  products_.push_back({layer, &node, probes_.size()});
  probes_.push_back(input);
  probes_.push_back(node.outputs[0]);
  if (!is_linear) {
    probes_.push_back(weight);
  }
  return ActivationOrigin{.layer = static_cast<int>(layer)};
}

// Results of several layers meet at the last of these.
std::optional<ActivationOrigin> ProductFinder::merge(GraphValues operands) {
  std::erase_if(operands, [this](GraphValue value) { return !origins_.contains(value); });
  if (operands.empty()) {
    return std::nullopt;
  }
  ActivationOrigin last;
  for (const GraphValue operand : operands) {
    last.layer = std::max(last.layer, origins_.at(operand).layer);
  }
  for (const GraphValue operand : operands) {
    const ActivationOrigin& origin = origins_.at(operand);
    if (origin.layer == last.layer) {
      last.mixes_positions = last.mixes_positions || origin.mixes_positions;
    } else if (origin.layer >= 0) {
      skips_.push_back({static_cast<std::size_t>(last.layer), origin.layer, probes_.size()});
      probes_.push_back(operand);
    }
  }
  return last;
}

ActivationOrigins ProductFinder::outputs() const {
  ActivationOrigins origins(graphs_.forward.outputs.size());
  for (std::size_t i = 0; i < origins.size(); ++i) {
    if (const auto found = origins_.find(graphs_.forward.outputs[i]); found != origins_.end()) {
      origins[i] = found->second;
    }
  }
  return origins;
}

void ProductFinder::set_sizes(at::TensorList probed) const {
  for (const Product& product : products_) {
    accelerator::LayerShape& layer = network_.layers[product.layer];
    layer.input = feature_map_of(probed[product.probe], layer.is_linear);
    layer.output = feature_map_of(probed[product.probe + 1], layer.is_linear);
    if (layer.is_linear) {
      continue;
    }
    const at::Tensor& weight = probed[product.probe + 2];
    layer.images = probed[product.probe].size(0);
    layer.groups = constant_of(product.node->arguments.at(8));
    layer.vertical = convolution_window(*product.node, weight, 0);
    if (weight.dim() > 3) {
      layer.horizontal = convolution_window(*product.node, weight, 1);
    }
  }
  for (const Skip& skip : skips_) {
    std::vector<accelerator::SkipInput>& known = network_.layers[skip.layer].skips;
    if (std::ranges::count(known, skip.source, &accelerator::SkipInput::source) == 0) {
      known.push_back({skip.source, probed[skip.probe].numel()});
    }
  }
}

}  // namespace millrace::internal
