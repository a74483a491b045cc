#include <fmt/format.h>

#include <array>
#include <utility>

#include "millrace/methods/gnn/torch/method_data.h"
#include "millrace/methods/gnn/torch/model/gnn_layers.h"
#include "millrace/methods/gnn/torch/model/layer_kinds.h"
#include "millrace/methods/gnn/torch/model/row_passes.h"
#include "millrace/model/internal/native.h"
#include "millrace/model/ops/cpu/matmul.h"

namespace millrace {

const char* NodeLayer::kind() const {
  constexpr std::array kNames = {"node_linear", "gcn_conv", "sage_conv", "gat_conv", "gcnii_conv"};
  return kNames.at(static_cast<std::size_t>(spec_.kind));
}

TensorSpecs NodeLayer::outputs(const TensorSpecs& inputs) const {
  const std::size_t expected = spec_.kind == NodeLayerKind::kGcnii && spec_.hop > 0 ? 2 : 1;
  if (inputs.size() != expected) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" ({}) takes {} input(s), found {}", name(), kind(),
                            expected, inputs.size()));
  }
  for (const TensorSpec& input : inputs) {
    internal::expect_float(*this, input);
    if (input.sample_shape.size() != 1 || input.sample_shape[0] != spec_.in) {
      internal::refuse_input(*this, to_string(TensorSpec{{spec_.in}, input.dtype}), input);
    }
  }
  const TensorSpec output{.sample_shape = {spec_.out}, .dtype = inputs[0].dtype, .dynamic = true};
  return TensorSpecs(spec_.passes_h0 ? 2 : 1, output);
}

double NodeLayer::forward_flops(const TensorSpecs& /*inputs*/) const {
  return (spec_.kind == NodeLayerKind::kSage ? 4 : 2) * static_cast<double>(spec_.in * spec_.out);
}

const gnn::Block& NodeLayer::block_of(const LayerContext& context) const {
  if (gnn::blocks_of(context).empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" ({}) needs a graph, and the batch has none; use a graph "
                            "dataset such as \"graph\"",
                            name(), kind()));
  }
  return *gnn::blocks_of(context).at(
      gnn::blocks_of(context).size() == 1 ? 0 : static_cast<std::size_t>(spec_.hop));
}

at::Tensor NodeLayer::drop_input(const LayerContext& context, const at::Tensor& input) const {
  const gnn::Block& block = block_of(context);
  MILLRACE_CHECK(input.dim() == 2 && input.size(1) == spec_.in &&
                     (hop() < 0 || input.size(0) == block.num_sources()),
                 "the input of layer " + name() + " does not match its block");
  const internal::DropoutRate rate(context.training ? spec_.dropout : 0);
  if (rate.bound == 0) {
    return input.contiguous();
  }
  at::Tensor out = internal::new_matrix(input.size(0), spec_.in, input);
  internal::drop_rows(input.contiguous(), out, block.sources, context.draws(name()), rate);
  return out;
}

void NodeLayer::drop_input_gradient(const LayerContext& context, const at::Tensor& gradient) const {
  const internal::DropoutRate rate(spec_.dropout);
  if (rate.bound > 0) {
    internal::drop_rows(gradient, gradient, block_of(context).sources, context.draws(name()), rate);
  }
}

LayerPtr node_layer(std::string name, const NodeLayerSpec& spec) {
  const auto require = [&](bool holds, const char* rule) {
    if (!holds) {
      throw Error(ErrorCode::kInvalidArgument, fmt::format("layer \"{}\": {}", name, rule));
    }
  };
  const bool is_gcnii = spec.kind == NodeLayerKind::kGcnii;
  require(spec.in >= 1 && spec.out >= 1, "inputs and outputs must be at least 1");
  require(spec.hop >= 0, "the hop must be at least 0");
  require(spec.dropout >= 0 && spec.dropout < 1, "the dropout probability must be in [0, 1)");
  require(spec.heads >= 1 && spec.out % spec.heads == 0, "the heads must divide the outputs");
  require(!is_gcnii || spec.in == spec.out, "a GCNII layer has as many outputs as inputs");
  require(is_gcnii || !spec.passes_h0, "only a GCNII layer passes h0 on");
  switch (spec.kind) {
    case NodeLayerKind::kLinear:
      return internal::node_linear_layer(std::move(name), spec);
    case NodeLayerKind::kGat:
      return internal::graph_attention_layer(std::move(name), spec);
    case NodeLayerKind::kGcnii:
      return internal::gcnii_layer(std::move(name), spec);
    default:
      return internal::graph_convolution_layer(std::move(name), spec);
  }
}

}  // namespace millrace
