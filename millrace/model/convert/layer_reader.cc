#include "millrace/model/convert/layer_reader.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/text.h"
#include "millrace/model/convert/graph_reader.h"
#include "millrace/model/exec/graph_layer.h"

namespace millrace::internal {
namespace {

SizeExpression size_at(Reader& reader, const char* key, const GraphScope& scope) {
  const Value* value = reader.raw(key);
  return {value == nullptr ? Value::of(0) : *value, scope.symbols};
}

TensorSpec output_spec(Reader& reader, const BatchSignature& signature) {
  TensorSpec spec{{}, read_dtype(reader), true, reader.boolean("gradient", false)};
  const Value* shape = reader.raw("shape");
  if (shape == nullptr || shape->kind != Value::Kind::kArray) {
    throw reader.error("shape", "expected a list of size expressions");
  }
  std::vector<double> sizes;
  for (const Value& size : shape->array) {
    if (size.string != "B") {
      sizes.push_back(
          SizeExpression(size, signature.symbols()).evaluate(signature.sample_sizes()).toDouble());
    }
  }
  spec.sample_shape = checked_sample_shape(reader, sizes);
  reader.finish();
  return spec;
}

// Packing adds about 20 launches to a block, and one wait to a pass. In a smaller model, a GPU
// computes the dead rows in less time.
bool pays_for_packing_on_devices(const ConvertedParts& parts) {
  constexpr int64_t kLeastWeights = 1 << 24;
  int64_t weights = 0;
  for (const auto& [name, tensor] : parts.tensors) {
    weights += tensor.value.defined() ? tensor.value.numel() : 0;
  }
  return weights >= kLeastWeights;
}

struct ConvertedLayerReader {
  Reader& reader;
  const ConvertedParts& parts;
  const LayerUse& use;
  std::map<std::string, std::string>& owners;
  Reader* of_part = nullptr;  // has the graphs for a part of each sequence, if those are wanted
  GraphScope scope{parts.signature.symbols()};
  LayerDefinition layer{};
  LayerGraphs graphs{};
  std::vector<std::size_t> listed_as{};  // per weight: its place in the manifest's list
  std::map<std::size_t, std::string> narrow_weights{};  // narrower than the model, by index

  LayerPtr read(std::size_t num_previous) {
    layer.name = reader.text("name");
    layer.kind = "converted";
    graphs.is_converted = true;
    layer.prefixes_tensor_names = false;
    layer.mixes_samples = reader.boolean("mixes_samples", false);
    layer.packs_on_devices = pays_for_packing_on_devices(parts);
    add_inputs(num_previous);
    read_parameters();
    read_buffers();
    const std::size_t num_outputs = read_output_specs();
    read_flops();
    for (const auto& [name, tensor] : parts.tensors_of_kind(TensorKind::kConstant)) {
      const GraphValue value = scope.add("tensor." + name);
      if (!use.quantized.contains(name)) {
        graphs.constants[value] = {tensor, parts.tensors.at(name).dtype};
      }
    }
    read_forward(num_outputs);
    if (parts.purpose == ModelPurpose::kTrain) {
      read_backward(num_previous, num_outputs);
    }
    (of_part != nullptr ? *of_part : reader).finish();
    find_host_inputs();
    graphs.num_values = scope.values.size();
    graphs.without_autocast = scope.without_autocast;
    define_quantized_constants();
    graphs.sums = graphs.new_values(graphs.weights.size());
    layer.graphs = fixed_graphs(std::move(graphs));
    return make_graph_layer(std::move(layer));
  }

  void add_inputs(std::size_t num_previous) {
    for (std::size_t i = 0; i < num_previous; ++i) {
      graphs.inputs.push_back(scope.add(fmt::format("previous.{}", i)));
    }
    for (const std::string& name : parts.signature.value_names()) {
      graphs.inputs.push_back(scope.add(name));
      graphs.batch_inputs.insert(graphs.inputs.back());
    }
    graphs.symbols = graphs.inputs.back();
    graphs.key = scope.add("key");
    if (of_part != nullptr) {
      graphs.inputs.push_back(scope.add("positions"));
      scope.symbols.emplace_back("L");
    }
    layer.num_inputs = graphs.inputs.size();
  }

  ValueSet values_read() {
    ValueSet reads(graphs.buffer_updates.begin(), graphs.buffer_updates.end());
    for (const Graph* graph : graphs.graphs()) {
      reads.merge(free_values(*graph));
    }
    return reads;
  }

  // Starts the forward graph by decoding each quantized constant that the layer reads. The pass
  // use_quantized_weights moves that to where the values are needed.
  void define_quantized_constants() {
    const auto argument = [](std::optional<at::ScalarType> dtype) {
      return GraphArgument(c10::IValue(dtype));
    };
    const ValueSet reads = use.quantized.empty() ? ValueSet() : values_read();
    for (const auto& [name, own] : use.quantized) {
      if (const GraphValue value = scope.find("tensor." + name); reads.contains(value)) {
        const GraphValue codes = graphs.new_value();
        graphs.constants[codes] = {parts.tensors.at(name).value, own.read_as};
        graphs.forward.nodes.insert(
            graphs.forward.nodes.begin(),
            make_node("millrace::dequantize",
                      {codes, own.format.c_str(), own.columns, argument(own.roundings[0]),
                       argument(own.roundings[1]), argument(own.dtype)},
                      {value}));
      }
    }
  }

  // Marks the inputs that may stay on the host: the symbols, and those that the layer does not
  // read.
  void find_host_inputs() {
    const ValueSet reads = values_read();
    for (std::size_t i = 0; i < graphs.inputs.size(); ++i) {
      if (graphs.inputs[i] == graphs.symbols || !reads.contains(graphs.inputs[i])) {
        layer.host_inputs.insert(i);
      }
    }
  }

  // Weights are passed with the layer's own first, whatever the order of the manifest's list.
  void read_parameters() {
    const std::vector<std::string> names = reader.texts("parameters");
    listed_as.resize(names.size());
    std::iota(listed_as.begin(), listed_as.end(), 0);
    std::stable_partition(listed_as.begin(), listed_as.end(),
                          [&](std::size_t p) { return !owners.contains(names[p]); });
    for (const std::size_t p : listed_as) {
      const at::Tensor tensor = parts.tensor(names[p], TensorKind::kParameter);
      if (parts.tensors.at(names[p]).dtype != use.dtype) {
        narrow_weights[graphs.weights.size()] = names[p];
      }
      graphs.weights.push_back(scope.add("tensor." + names[p]));
      const auto [owner, own] = owners.emplace(names[p], layer.name);
      if (own) {
        layer.parameters.push_back(
            {.name = names[p], .shape = tensor.sizes().vec(), .initial = tensor});
      } else {
        layer.borrowed.push_back({owner->second, names[p], tensor.sizes().vec()});
      }
    }
  }

  void read_buffers() {
    for (const std::string& buffer : reader.texts("buffers")) {
      const at::Tensor tensor = parts.tensor(buffer, TensorKind::kBuffer);
      if (!owners.emplace(buffer, layer.name).second) {
        throw reader.error("buffers", in_quotes(buffer) + " belongs to another layer");
      }
      graphs.buffers.push_back(scope.add("tensor." + buffer));
      layer.buffers.push_back({.name = buffer, .shape = tensor.sizes().vec(), .initial = tensor});
    }
  }

  // Returns the number of outputs.
  std::size_t read_output_specs() {
    TensorSpecs specs;
    layer.splits_samples = true;  // as far as its outputs go; model/layer_splits checks the rest
    for (Reader& output : reader.objects("outputs")) {
      specs.push_back(output_spec(output, parts.signature));
      const auto& shape = output.raw("shape")->array;
      layer.splits_samples = layer.splits_samples && !shape.empty() && shape.front().string == "B";
    }
    if (specs.empty()) {
      throw reader.error("outputs", "expected at least one output");
    }
    layer.outputs = [specs](const Layer&, const TensorSpecs&) { return specs; };
    return specs.size();
  }

  void read_flops() {
    const double flops =
        size_at(reader, "flops", scope).evaluate(parts.signature.sample_sizes()).toDouble();
    if (!std::isfinite(flops)) {
      throw reader.error("flops", fmt::format("expected a finite number, found {}", flops));
    }
    layer.flops = [flops](const TensorSpecs&) { return flops; };
  }

  Graph read_graph_at(const char* key, std::size_t num_outputs) {
    Reader& source = of_part != nullptr ? *of_part : reader;
    Graph graph = read_graph(source.object(key), scope);
    if (graph.outputs.size() != num_outputs) {
      throw source.error(key, fmt::format("expected {}, found {}", counted(num_outputs, "output"),
                                          graph.outputs.size()));
    }
    return graph;
  }

  // Reads a graph, and inserts casts of the float32 master weights to the dtypes that it expects.
  // Each graph has its own, so that no copy is saved. Calls pass the weights already narrow, which
  // `to` leaves alone, but their profiler passes masters.
  Graph read_graph_on_masters(const char* key, std::size_t num_outputs) {
    for (const auto& [w, name] : narrow_weights) {
      scope.values.at("tensor." + name) = scope.add(fmt::format("{}.tensor.{}", key, name));
    }
    Graph graph = read_graph_at(key, num_outputs);
    for (const auto& [w, name] : narrow_weights) {
      const GraphValue rounded =
          std::exchange(scope.values.at("tensor." + name), graphs.weights[w]);
      const auto first = std::ranges::find_if(graph.nodes, [rounded](const GraphNode& node) {
        return std::ranges::count(reads_of(node), rounded) > 0;
      });
      if (first != graph.nodes.end() || std::ranges::count(graph.outputs, rounded) > 0) {
        const int dtype = static_cast<int>(parts.tensors.at(name).dtype);
        graph.nodes.insert(first, make_node(use.in_calls ? "aten::to.dtype" : "aten::_to_copy",
                                            {graphs.weights[w], dtype}, {rounded}));
      }
    }
    return graph;
  }

  // Keeps the pass fuse_accumulation from multiplying narrow operands into a master's gradient sum.
  void separate_narrow_gradients() {
    Graph& graph = graphs.weight_gradient;
    for (const auto& [w, name] : narrow_weights) {
      GraphValue& gradient = graph.outputs[w];
      const auto producer =
          std::ranges::find(graph.nodes, GraphValues{gradient}, &GraphNode::outputs);
      if (gradient.defined() && producer != graph.nodes.end() &&
          producer->op != "aten::embedding_dense_backward") {
        const GraphValue separate = scope.add("weight_gradient.tensor." + name);
        graph.nodes.insert(producer + 1, make_node("aten::alias", {gradient}, {separate}));
        gradient = separate;
      }
    }
  }

  void read_forward(std::size_t num_outputs) {
    const std::size_t updates = parts.purpose == ModelPurpose::kTrain ? graphs.buffers.size() : 0;
    graphs.forward = read_graph_on_masters("forward", num_outputs + updates);
    GraphValues& outputs = graphs.forward.outputs;
    graphs.buffer_updates.assign(outputs.end() - static_cast<std::ptrdiff_t>(updates),
                                 outputs.end());
    outputs.resize(num_outputs);
  }

  void read_backward(std::size_t num_previous, std::size_t num_outputs) {
    for (std::size_t i = 0; i < num_outputs; ++i) {
      graphs.gradients.push_back(scope.add(fmt::format("gradient.{}", i)));
    }
    graphs.input_gradient =
        read_graph_on_masters("input_gradient", num_previous + use.differentiated.size());
    GraphValues& gradients = graphs.input_gradient.outputs;
    const GraphValues given = gradients;
    gradients.resize(num_previous);
    gradients.resize(graphs.inputs.size());
    for (std::size_t k = 0; k < use.differentiated.size(); ++k) {
      gradients.at(num_previous + use.differentiated[k]) = given[num_previous + k];
    }
    graphs.weight_gradient = read_graph_at("weight_gradient", graphs.weights.size());
    const GraphValues listed = graphs.weight_gradient.outputs;
    const ValueSet reads = free_values(graphs.weight_gradient);
    for (std::size_t w = 0; w < listed.size(); ++w) {
      if (reads.contains(graphs.weights[w])) {
        throw reader.error("weight_gradient", "this graph may not read a parameter");
      }
      graphs.weight_gradient.outputs[w] = listed[listed_as[w]];
    }
    separate_narrow_gradients();
  }
};

}  // namespace

LayerPtr read_converted_layer(Reader& reader, const ConvertedParts& parts,
                              const TensorSpecs& previous, const LayerUse& use,
                              std::map<std::string, std::string>& owners) {
  return ConvertedLayerReader{reader, parts, use, owners}.read(previous.size());
}

SequenceLayer read_sequence_layer(Reader& entry, Reader& reader, const ConvertedParts& parts,
                                  const TensorSpecs& previous, const LayerUse& use,
                                  std::map<std::string, std::string> owners) {
  SequenceLayer layer{.token_dims = entry.integers("token_dims"),
                      .why_whole = entry.text("whole", "")};
  std::vector<Reader> outputs = reader.objects("outputs");
  const auto is_dim_of = [](int64_t dim, Reader& output) {
    const Value* shape = output.raw("shape");
    return shape != nullptr && dim >= -1 && dim < std::ssize(shape->array);
  };
  if (!std::equal(layer.token_dims.begin(), layer.token_dims.end(), outputs.begin(), outputs.end(),
                  is_dim_of)) {
    throw entry.error("token_dims", "expected a dimension, or -1, for each output of the layer");
  }
  if (layer.why_whole.empty()) {
    const double bytes = size_at(entry, "key_value_bytes", {parts.signature.symbols()})
                             .evaluate(parts.signature.sample_sizes())
                             .toDouble();
    constexpr double kMaxBytes = 1e15;
    if (!(bytes >= 0 && bytes <= kMaxBytes)) {
      throw entry.error("key_value_bytes", fmt::format("expected a size, found {}", bytes));
    }
    layer.key_value_bytes = static_cast<int64_t>(bytes);
    layer.part = ConvertedLayerReader{reader, parts, use, owners, &entry}.read(previous.size());
  }
  entry.finish();
  return layer;
}

}  // namespace millrace::internal
