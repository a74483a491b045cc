#include "millrace/model/model.h"

#include <fmt/format.h>

#include <algorithm>
#include <set>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/internal/native.h"

namespace millrace {
namespace {

void check_names(const Model& model) {
  std::set<std::string> seen;
  for (std::size_t i = 0; i < model.layers.size(); ++i) {
    const std::string& name = model.layers[i]->name();
    if (name.empty()) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("model \"{}\": layer {} ({}) has no name; checkpoints and plans "
                              "identify layers by name",
                              model.name, i, model.layers[i]->kind()));
    }
    if (!seen.insert(name).second) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("model \"{}\": two layers are called \"{}\"; names must differ",
                              model.name, name));
    }
  }
}

void check_input(const Model& model) {
  const TensorSpec& input = model.input;
  if (input.dynamic) {
    return;
  }
  const bool positive = std::all_of(input.sample_shape.begin(), input.sample_shape.end(),
                                    [](int64_t size) { return size >= 1; });
  if (!positive ||
      (input.dtype != at::kFloat && input.dtype != at::kDouble && input.dtype != at::kLong)) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("model \"{}\": expected an input of float32, float64 or int64 with "
                            "every size at least 1, found {}",
                            model.name, to_string(input)));
  }
}

// Every input comes before its layer, and every output but the last is used.
void check_inputs(const Model& model) {
  const auto num_layers = static_cast<int>(model.layers.size());
  if (model.inputs.size() > model.layers.size()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("model \"{}\": inputs are listed for {}, but the model has {}",
                            model.name, counted(std::ssize(model.inputs), "layer"), num_layers));
  }
  std::vector<bool> used(model.layers.size());
  for (int l = 0; l < num_layers; ++l) {
    for (const int from : model.inputs_of(l)) {
      if (from < kModelInput || from >= l) {
        throw Error(
            ErrorCode::kInvalidArgument,
            fmt::format("model \"{}\": layer \"{}\" ({}) takes the output of layer {}; "
                        "expected a layer before it, or -1 for the model's input",
                        model.name, model.layers[static_cast<std::size_t>(l)]->name(), l, from));
      }
      if (from != kModelInput) {
        used[static_cast<std::size_t>(from)] = true;
      }
    }
  }
  const auto unused = std::find(used.begin(), used.end() - 1, false);
  if (unused != used.end() - 1) {
    const auto l = static_cast<std::size_t>(unused - used.begin());
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("model \"{}\": no layer uses the output of \"{}\" ({}); name it among "
                            "the inputs of a later one, or leave it out",
                            model.name, model.layers[l]->name(), l));
  }
}

// Every borrowed parameter is a layer's own that stands before.
void check_borrowed(const Model& model) {
  for (std::size_t l = 0; l < model.layers.size(); ++l) {
    for (const BorrowedParameter& borrowed : model.layers[l]->borrowed()) {
      const auto end = model.layers.begin() + static_cast<std::ptrdiff_t>(l);
      const bool found = std::any_of(model.layers.begin(), end, [&](const LayerPtr& owner) {
        const std::vector<ParameterSpec> own = owner->parameters();
        return owner->name() == borrowed.layer &&
               std::any_of(own.begin(), own.end(), [&](const ParameterSpec& parameter) {
                 return parameter.name == borrowed.name && parameter.shape == borrowed.shape;
               });
      });
      if (!found) {
        throw Error(ErrorCode::kInvalidArgument,
                    fmt::format("layer \"{}\" ({}) shares the parameter \"{}\" {} of layer "
                                "\"{}\"; no layer of this name before it has such a parameter",
                                model.layers[l]->name(), model.layers[l]->kind(), borrowed.name,
                                internal::shape_text(borrowed.shape), borrowed.layer));
      }
    }
  }
}

}  // namespace

int Model::append(LayerPtr layer, std::vector<int> from) {
  inputs.resize(layers.size());
  inputs.push_back(std::move(from));
  layers.push_back(std::move(layer));
  return static_cast<int>(layers.size()) - 1;
}

std::vector<int> Model::inputs_of(int layer) const {
  const auto l = static_cast<std::size_t>(layer);
  if (l < inputs.size() && !inputs[l].empty()) {
    return inputs[l];
  }
  return {layer == 0 ? kModelInput : layer - 1};
}

TensorSpec Model::output() const {
  if (layers.empty()) {
    return input;
  }
  return layer_outputs(*this).back().front();
}

TensorSpecs Model::input_specs() const {
  TensorSpecs specs = {input};
  specs.insert(specs.end(), extra_inputs.begin(), extra_inputs.end());
  return specs;
}

at::ScalarType Model::dtype() const {
  if (parameter_dtype) {
    return *parameter_dtype;
  }
  // Nothing floating goes in: the first layer, an embedding, says what it makes of it.
  return at::isFloatingType(input.dtype) || layers.empty()
             ? input.dtype
             : layers.front()->output(input_specs()).dtype;
}

std::vector<ProfileEdge> Model::edges() const {
  std::set<std::pair<int, int>> pairs;
  for (int to = 0; to < std::ssize(layers); ++to) {
    for (const int from : inputs_of(to)) {
      if (from >= 0 && from < to) {
        pairs.emplace(from, to);
      }
    }
  }
  std::vector<ProfileEdge> edges;
  for (const auto& [from, to] : pairs) {
    edges.push_back({layers[static_cast<std::size_t>(from)]->name(),
                     layers[static_cast<std::size_t>(to)]->name()});
  }
  return edges;
}

bool Model::mixes_samples() const {
  return std::any_of(layers.begin(), layers.end(),
                     [](const LayerPtr& layer) { return layer->mixes_samples(); });
}

int Model::num_hops() const {
  return static_cast<int>(
      std::ranges::count_if(layers, [](const LayerPtr& layer) { return layer->hop() >= 0; }));
}

std::vector<std::string> Model::layer_names() const {
  std::vector<std::string> names;
  names.reserve(layers.size());
  for (const LayerPtr& layer : layers) {
    names.push_back(layer->name());
  }
  return names;
}

int64_t Model::num_parameters() const {
  int64_t count = 0;
  for (const LayerPtr& layer : layers) {
    for (const ParameterSpec& parameter : layer->parameters()) {
      count += parameter.elements();
    }
  }
  return count;
}

std::vector<TensorSpec> check_model(const Model& model) {
  if (model.layers.empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("model \"{}\" has no layers; expected at least one", model.name));
  }
  MILLRACE_CHECK(model.loss != nullptr || model.converted != nullptr, "model without a loss");
  check_names(model);
  check_input(model);
  check_borrowed(model);
  // Parameters of a stage share one buffer, so a model has one dtype.
  const std::vector<TensorSpecs> all = layer_outputs(model);
  const at::ScalarType dtype = model.dtype();
  std::vector<TensorSpec> outputs;
  for (std::size_t l = 0; l < all.size(); ++l) {
    const Layer& layer = *model.layers[l];
    for (const TensorSpec& output : all[l]) {
      if (output.has_gradient && !output.dynamic && output.dtype != dtype) {
        throw Error(ErrorCode::kInvalidArgument,
                    fmt::format("layer \"{}\" ({}): expected an output of {}, the model's dtype, "
                                "found {}",
                                layer.name(), layer.kind(), dtype_name(dtype), to_string(output)));
      }
    }
    outputs.push_back(all[l].front());
  }
  try {
    if (model.loss != nullptr) {
      model.loss->check(outputs.back(), model.target);
    }
  } catch (const Error& error) {
    throw Error(error.code(), fmt::format("layer \"{}\", the last: {}", model.layers.back()->name(),
                                          error.message()));
  }
  return outputs;
}

std::vector<TensorSpecs> layer_outputs(const Model& model) {
  check_inputs(model);
  std::vector<TensorSpecs> outputs;
  outputs.reserve(model.layers.size());
  for (const LayerPtr& layer : model.layers) {
    outputs.push_back(
        layer->outputs(layer_inputs(model, outputs, static_cast<int>(outputs.size()))));
    MILLRACE_CHECK(!outputs.back().empty(), "layer " + layer->name() + " has no output");
  }
  return outputs;
}

TensorSpecs layer_inputs(const Model& model, const std::vector<TensorSpecs>& outputs, int layer) {
  TensorSpecs inputs;
  for (const int from : model.inputs_of(layer)) {
    const TensorSpecs specs =
        from == kModelInput ? model.input_specs() : outputs[static_cast<std::size_t>(from)];
    inputs.insert(inputs.end(), specs.begin(), specs.end());
  }
  return inputs;
}

std::vector<std::string> parameter_names(const Model& model) {
  std::vector<std::string> names;
  for (const LayerPtr& layer : model.layers) {
    for (const ParameterSpec& parameter : layer->parameters()) {
      names.push_back(layer->tensor_name(parameter.name));
    }
  }
  return names;
}

std::vector<std::string> state_names(const Model& model) {
  std::vector<std::string> names = parameter_names(model);
  for (const LayerPtr& layer : model.layers) {
    for (const BufferSpec& buffer : layer->buffers()) {
      names.push_back(layer->tensor_name(buffer.name));
    }
  }
  return names;
}

Batch microbatch_of(const Model& model, const Batch& whole, int64_t first, int64_t count) {
  if (model.converted != nullptr) {
    Batch part = model.converted->signature.microbatch(whole, first, count);
    if (model.loss == nullptr) {
      part.target.reset();
    }
    return part;
  }
  const auto rows = [&](const at::Tensor& tensor) {
    return tensor.defined() ? tensor.narrow(0, first, count) : tensor;
  };
  Batch part{rows(whole.input), rows(whole.target), Tensors(whole.extra.size())};
  std::ranges::transform(whole.extra, part.extra.begin(), rows);
  return part;
}

std::string tie_across(const Model& model, const std::vector<int>& layers) {
  std::set<std::string> inside;
  for (const int l : layers) {
    inside.insert(model.layers.at(static_cast<std::size_t>(l))->name());
  }
  for (const LayerPtr& layer : model.layers) {
    for (const BorrowedParameter& borrowed : layer->borrowed()) {
      if (inside.contains(layer->name()) != inside.contains(borrowed.layer)) {
        return fmt::format("layers \"{}\" and \"{}\" share \"{}\"", borrowed.layer, layer->name(),
                           borrowed.name);
      }
    }
  }
  return "";
}

}  // namespace millrace
