#include "millrace/methods/accelerator/torch/network_shapes.h"

#include <ATen/ops/full.h>
#include <ATen/ops/zeros.h>
#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <stdexcept>
#include <string_view>
#include <utility>

#include "millrace/core/limits.h"
#include "millrace/methods/accelerator/torch/product_finder.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/passes/packed_rows.h"

namespace millrace {
namespace {

// The inputs or outputs of a layer.
struct TracedTensors {
  Tensors tensors{};
  internal::ActivationOrigins origins{};
};

Error without_layer_shapes(const Model& model, const std::string& reason) {
  return Error(ErrorCode::kUnsupported,
               fmt::format("model {} cannot be mapped: {}; use a model of convolutions and linear "
                           "layers, such as vgg16",
                           model.name, reason));
}

at::Tensor zero_samples(const TensorSpec& spec, int64_t samples) {
  std::vector<int64_t> shape = spec.sample_shape;
  shape.insert(shape.begin(), samples);
  return at::zeros(shape, at::TensorOptions().dtype(spec.dtype));
}

// A converted model's guards hold for the batch size of its example.
Tensors zero_model_inputs(const Model& model) {
  const TensorSpecs specs = model.input_specs();
  Tensors tensors;
  if (model.converted == nullptr) {
    for (const TensorSpec& spec : specs) {
      tensors.push_back(zero_samples(spec, 1));
    }
    return tensors;
  }
  const Document manifest = parse_json(model.converted->manifest, "model.json");
  Reader example = Reader(manifest).object("example");
  const int64_t samples = bounded_count(example, "B", 1, kMicrobatchLimit, 1);
  const BatchSignature& signature = model.converted->signature;
  for (std::size_t i = 0; i < signature.input_names().size(); ++i) {
    tensors.push_back(signature.has_samples(i) ? zero_samples(specs[i], samples)
                                               : zero_samples(specs[i], 1).select(0, 0));
  }
  return microbatch_of(model, batch_of(std::move(tensors)), 0, 1).inputs();
}

Tensors forward_with_zero_weights(const Layer& layer, const Tensors& inputs, at::ScalarType dtype) {
  const at::TensorOptions options = at::TensorOptions().dtype(dtype);
  Tensors weights;
  for (const ParameterSpec& parameter : layer.parameters()) {
    weights.push_back(at::zeros(parameter.shape, options));
  }
  for (const BorrowedParameter& parameter : layer.borrowed()) {
    weights.push_back(at::zeros(parameter.shape, options));
  }
  Tensors buffers;
  for (const BufferSpec& buffer : layer.buffers()) {
    buffers.push_back(buffer.initial.defined() ? buffer.initial.clone()
                                               : at::full(buffer.shape, buffer.constant, options));
  }
  LayerContext context;
  context.training = false;
  context.buffers = buffers;
  context.kernels = CpuKernels::kLibtorch;
  Tensors saved;
  return layer.forward_all(context, inputs, weights, saved);
}

// Runs a copy of the layer that also returns the values whose sizes are needed.
TracedTensors trace_graph_layer(const GraphLayer& layer, const TracedTensors& inputs,
                                at::ScalarType dtype, accelerator::Network& network) {
  LayerDefinition probing = layer.definition();
  const LayerGraphs graphs = internal::on_all_rows(probing.graphs(inputs.tensors.size()));
  const internal::ProductFinder finder(layer, graphs, inputs.origins, network);
  probing.graphs = [&](std::size_t /*num_inputs*/) {
    LayerGraphs copy = graphs;
    copy.forward.outputs.insert(copy.forward.outputs.end(), finder.probes().begin(),
                                finder.probes().end());
    return copy;
  };
  Tensors results =
      forward_with_zero_weights(*make_graph_layer(std::move(probing)), inputs.tensors, dtype);
  finder.set_sizes(at::TensorList(results).slice(graphs.forward.outputs.size()));
  results.resize(graphs.forward.outputs.size());
  return {std::move(results), finder.outputs()};
}

TracedTensors trace_opaque_layer(const Layer& layer, const TracedTensors& inputs,
                                 const TensorSpecs& specs, accelerator::Network& network) {
  if (!layer.parameters().empty()) {
    network.uncounted.insert("layer " + layer.name());
  }
  internal::ActivationOrigin origin{.mixes_positions = true};
  for (const auto& input : inputs.origins) {
    origin.layer = std::max(origin.layer, input.has_value() ? input->layer : -1);
  }
  TracedTensors outputs;
  for (const TensorSpec& spec : specs) {
    outputs.tensors.push_back(zero_samples(spec, 1));
    outputs.origins.emplace_back(origin);
  }
  return outputs;
}

accelerator::Network trace_network(const Model& model) {
  const std::vector<TensorSpecs> specs = layer_outputs(model);
  const at::ScalarType dtype = model.dtype();
  std::map<int, TracedTensors> made;
  TracedTensors& batch = made[kModelInput];
  batch.tensors = zero_model_inputs(model);
  batch.origins.assign(batch.tensors.size(), internal::ActivationOrigin());
  accelerator::Network network{model.name};
  bool spikes = false;
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    TracedTensors inputs;
    for (const int producer : model.inputs_of(l)) {
      const TracedTensors& more = made.at(producer);
      inputs.tensors.insert(inputs.tensors.end(), more.tensors.begin(), more.tensors.end());
      inputs.origins.insert(inputs.origins.end(), more.origins.begin(), more.origins.end());
    }
    const Layer& layer = *model.layers[l];
    const auto* graph_layer = dynamic_cast<const GraphLayer*>(&layer);
    const std::size_t first = network.layers.size();
    made[l] = graph_layer != nullptr ? trace_graph_layer(*graph_layer, inputs, dtype, network)
                                     : trace_opaque_layer(layer, inputs, specs[l], network);
    if (first < network.layers.size()) {
      network.layers[first].takes_spikes = spikes;
    }
    const std::string_view kind = layer.kind();
    spikes = kind == "lif" || (spikes && (kind == "flatten" || kind == "max_pool2d"));
  }
  return network;
}

void check_layer_shapes(const Model& model, const accelerator::Network& network) {
  constexpr std::size_t kMostLayers = 2048;
  if (network.layers.empty() || network.layers.size() > kMostLayers) {
    throw without_layer_shapes(
        model, fmt::format("expected 1 to {} convolutions and linear layers, found {}", kMostLayers,
                           network.layers.size()));
  }
  for (const accelerator::LayerShape& layer : network.layers) {
    if (layer.input_elements() == 0 || layer.output_elements() == 0) {
      throw without_layer_shapes(model, fmt::format("layer {} has an empty tensor", layer.name));
    }
  }
}

}  // namespace

accelerator::Network network_shapes(const Model& model) {
  if (model.num_hops() > 0) {
    throw without_layer_shapes(model, "the sizes of a graph network depend on its graph");
  }
  try {
    accelerator::Network network = trace_network(model);
    check_layer_shapes(model, network);
    return network;
  } catch (const std::out_of_range& error) {  // see graph/node_arguments.h
    throw without_layer_shapes(
        model, fmt::format("a product has arguments that are not constant ({})", error.what()));
  }
}

}  // namespace millrace
