#include "millrace/model/graph/graph_layer.h"

#include <ATen/ops/tensor.h>
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/model/graph/sample_shape.h"
#include "millrace/model/internal/native.h"

namespace millrace::internal {
namespace {

using ValueList = std::vector<std::size_t>;

void put_values(const ValueList& places, at::TensorList tensors, Tensors& values) {
  MILLRACE_CHECK(places.size() == tensors.size());
  for (std::size_t i = 0; i < places.size(); ++i) {
    values[places[i]] = tensors[i];
  }
}

Tensors get_values(const ValueList& places, const Tensors& values) {
  Tensors tensors;
  tensors.reserve(places.size());
  for (const std::size_t place : places) {
    tensors.push_back(values[place]);
  }
  return tensors;
}

// An update may overwrite the weights before the tensors are read.
void unshare(Tensors& tensors, const Tensors& weights) {
  for (at::Tensor& tensor : tensors) {
    const auto shared = [&tensor](const at::Tensor& weight) { return tensor.is_alias_of(weight); };
    if (tensor.defined() && std::ranges::any_of(weights, shared)) {
      tensor = tensor.clone();
    }
  }
}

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

class GraphLayer final : public MultiOutputLayer {
 public:
  GraphLayer(Reader& reader, const ConvertedParts& parts, const TensorSpecs& previous,
             std::map<std::string, std::string>& owners)
      : MultiOutputLayer(reader.text("name")),
        trains_(parts.purpose == ModelPurpose::kTrain),
        mixes_samples_(reader.boolean("mixes_samples", false)) {
    GraphScope scope{parts.signature.symbols()};
    for (std::size_t i = 0; i < previous.size(); ++i) {
      input_values_.push_back(scope.add(fmt::format("previous.{}", i)));
    }
    for (const std::string& name : parts.signature.value_names()) {
      input_values_.push_back(scope.add(name));
    }
    key_value_ = scope.add("key");
    read_parameters(reader, parts, owners, scope);
    read_buffers(reader, parts, owners, scope);
    for (Reader& output : reader.objects("outputs")) {
      outputs_.push_back(output_spec(output, parts.signature));
    }
    if (outputs_.empty()) {
      throw reader.error("outputs", "expected at least one output");
    }
    flops_ = size_at(reader, "flops", scope).evaluate(parts.signature.sample_sizes()).toDouble();
    if (!std::isfinite(flops_)) {
      throw reader.error("flops", fmt::format("expected a finite number, found {}", flops_));
    }
    std::map<std::size_t, at::Tensor> constants;
    for (const auto& [name, tensor] : parts.tensors_of_kind(TensorKind::kConstant)) {
      constants[scope.add("tensor." + name)] = tensor;
    }
    read_graphs(reader, scope, previous.size());
    plan_values(reader, constants);
    num_values_ = scope.values.size();
    reader.finish();
  }

  const char* kind() const override { return "converted"; }
  std::string tensor_name(const std::string& own) const override { return own; }
  TensorSpecs outputs(const TensorSpecs& /*inputs*/) const override { return outputs_; }
  std::vector<ParameterSpec> parameters() const override { return parameters_; }
  std::vector<BorrowedParameter> borrowed() const override { return borrowed_; }
  std::vector<BufferSpec> buffers() const override { return buffers_; }
  double forward_flops(const TensorSpecs& /*inputs*/) const override { return flops_; }
  bool mixes_samples() const override { return mixes_samples_; }

  Tensors forward_all(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                      Tensors& saved) const override {
    const NativeGuard guard;
    Tensors values(num_values_);
    put_values(input_values_, inputs, values);
    put_values(weight_values_, weights, values);
    for (std::size_t b = 0; b < buffer_values_.size(); ++b) {
      values[buffer_values_[b]] = context.buffers.at(b).clone();  // a backward may read it
    }
    Tensors results = run(forward_, context, values);
    for (std::size_t b = 0; trains_ && b < buffer_values_.size(); ++b) {
      context.buffers[b].copy_(results[outputs_.size() + b]);
    }
    results.resize(outputs_.size());
    unshare(results, weights);
    if (context.training) {
      saved = get_values(saved_values_, values);
      unshare(saved, weights);
    }
    return results;
  }

  Tensors backward_input_all(const LayerContext& context, Tensors& saved, const Tensors& weights,
                             at::TensorList grads, bool need_input_gradient,
                             Tensors& kept) const override {
    const NativeGuard guard;
    Tensors values(num_values_);
    put_values(saved_values_, std::exchange(saved, {}), values);
    put_values(weight_values_, weights, values);
    for (std::size_t i = 0; i < grads.size(); ++i) {
      values[gradient_values_.at(i)] = grads[i].defined() ? grads[i].contiguous() : grads[i];
    }
    Tensors results = run(input_gradient_, context, values);
    kept = get_values(kept_values_, values);
    unshare(kept, weights);
    results.resize(need_input_gradient ? input_values_.size() : 0);
    unshare(results, weights);
    return results;
  }

  void backward_weight(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const override {
    const NativeGuard guard;
    Tensors values(num_values_);
    put_values(kept_values_, kept, values);
    const Tensors gradients = run(weight_gradient_, context, values);
    for (std::size_t w = 0; w < listed_as_.size(); ++w) {
      if (const at::Tensor& gradient = gradients[listed_as_[w]]; gradient.defined()) {
        sums[w].add_(gradient);
      }
    }
  }

 private:
  // Weights are passed with the layer's own first, whatever the order of the manifest's list.
  void read_parameters(Reader& reader, const ConvertedParts& parts,
                       std::map<std::string, std::string>& owners, GraphScope& scope) {
    const std::vector<std::string> names = reader.texts("parameters");
    listed_as_.resize(names.size());
    std::iota(listed_as_.begin(), listed_as_.end(), 0);
    std::stable_partition(listed_as_.begin(), listed_as_.end(),
                          [&](std::size_t p) { return !owners.contains(names[p]); });
    for (const std::size_t p : listed_as_) {
      const at::Tensor tensor = parts.tensor(names[p], TensorKind::kParameter);
      weight_values_.push_back(scope.add("tensor." + names[p]));
      const auto [owner, own] = owners.emplace(names[p], name());
      if (own) {
        parameters_.push_back({.name = names[p], .shape = tensor.sizes().vec(), .initial = tensor});
      } else {
        borrowed_.push_back({owner->second, names[p], tensor.sizes().vec()});
      }
    }
  }

  void read_buffers(Reader& reader, const ConvertedParts& parts,
                    std::map<std::string, std::string>& owners, GraphScope& scope) {
    for (const std::string& buffer : reader.texts("buffers")) {
      const at::Tensor tensor = parts.tensor(buffer, TensorKind::kBuffer);
      if (!owners.emplace(buffer, name()).second) {
        throw reader.error("buffers", in_quotes(buffer) + " belongs to another layer");
      }
      buffer_values_.push_back(scope.add("tensor." + buffer));
      buffers_.push_back({.name = buffer, .shape = tensor.sizes().vec(), .initial = tensor});
    }
  }

  void read_graphs(Reader& reader, GraphScope& scope, std::size_t num_previous) {
    const auto read = [&](const char* key, std::size_t num_outputs) {
      Graph graph(reader.object(key), scope);
      if (graph.num_outputs() != num_outputs) {
        throw reader.error(
            key, fmt::format("expected {} outputs, found {}", num_outputs, graph.num_outputs()));
      }
      return graph;
    };
    forward_ = read("forward", outputs_.size() + (trains_ ? buffers_.size() : 0));
    if (trains_) {
      for (std::size_t i = 0; i < outputs_.size(); ++i) {
        gradient_values_.push_back(scope.add(fmt::format("gradient.{}", i)));
      }
      input_gradient_ = read("input_gradient", num_previous);
      weight_gradient_ = read("weight_gradient", weight_values_.size());
    }
  }

  // Finds what each graph must leave for the later ones.
  void plan_values(const Reader& reader, const std::map<std::size_t, at::Tensor>& constants) {
    const std::size_t sizes = input_values_.back();
    const std::size_t first_backward = trains_ ? gradient_values_.front() : 0;
    const auto is_weight = [this](std::size_t value) {
      return std::ranges::find(weight_values_, value) != weight_values_.end();
    };
    ValueSet saved = {sizes};
    ValueSet kept = {sizes};
    for (const Graph* graph : {&forward_, &input_gradient_, &weight_gradient_}) {
      for (const std::size_t value : graph->inputs()) {
        if (const auto constant = constants.find(value); constant != constants.end()) {
          constants_.insert(*constant);
        } else if (value == key_value_) {
          draws_ = true;
        } else if (graph == &weight_gradient_ && is_weight(value)) {
          throw reader.error("weight_gradient", "this graph may not read a parameter");
        } else if (graph != &forward_ && !is_weight(value)) {
          if (value < first_backward) {
            saved.insert(value);
          }
          if (graph == &weight_gradient_) {
            kept.insert(value);
          }
        }
      }
    }
    forward_.release_all_but(saved);
    input_gradient_.release_all_but(kept);
    weight_gradient_.release_all_but({});
    saved_values_.assign(saved.begin(), saved.end());
    kept_values_.assign(kept.begin(), kept.end());
  }

  Tensors run(const Graph& graph, const LayerContext& context, Tensors& values) const {
    const at::Tensor symbols = values[input_values_.back()];
    const SymbolValues sizes(symbols.const_data_ptr<int64_t>(),
                             static_cast<std::size_t>(symbols.numel()));
    for (const auto& [value, tensor] : constants_) {
      values[value] = tensor;
    }
    if (draws_) {
      values[key_value_] = at::tensor(
          {static_cast<int64_t>(context.seed), context.step, context.first_place, sizes.front()},
          at::kLong);
    }
    try {
      return graph.run(values, sizes);
    } catch (const Error& error) {
      throw Error(error.code(), fmt::format("layer {}: {}", in_quotes(name()), error.message()));
    }
  }

  bool trains_;
  bool mixes_samples_;
  bool draws_ = false;
  double flops_ = 0;
  TensorSpecs outputs_;
  std::vector<ParameterSpec> parameters_;
  std::vector<BorrowedParameter> borrowed_;
  std::vector<BufferSpec> buffers_;
  ValueList listed_as_;  // per weight: its place in the manifest's list
  Graph forward_;
  Graph input_gradient_;
  Graph weight_gradient_;

  // Places in the graphs' list of values.
  std::size_t num_values_ = 0;
  std::size_t key_value_ = 0;
  std::map<std::size_t, at::Tensor> constants_;
  ValueList input_values_;  // the last holds the symbols' values
  ValueList weight_values_;
  ValueList buffer_values_;
  ValueList gradient_values_;
  ValueList saved_values_;  // from the forward pass to the input gradient
  ValueList kept_values_;   // from there to the weight gradient
};

}  // namespace

LayerPtr graph_layer(Reader& reader, const ConvertedParts& parts, const TensorSpecs& previous,
                     std::map<std::string, std::string>& owners) {
  return std::make_unique<GraphLayer>(reader, parts, previous, owners);
}

}  // namespace millrace::internal
