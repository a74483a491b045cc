#include "millrace/methods/ppll/torch/local_learning.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <memory>
#include <numeric>
#include <string>
#include <utility>
#include <vector>

#include "millrace/base/counted.h"
#include "millrace/base/text.h"
#include "millrace/methods/ppll/torch/local_head.h"
#include "millrace/model/convert/converted.h"

namespace millrace {
namespace {

[[noreturn]] void reject_local_model(const char* key, const std::string& message) {
  throw Error(ErrorCode::kInvalidArgument, message).at_key(key);
}

bool is_class_label(const TensorSpec& spec) {
  return spec.dtype == at::kLong && spec.sample_shape.empty();
}

// The one input of a converted model that holds an integer per sample.
std::size_t label_input_of(const Model& model) {
  const BatchSignature& signature = model.converted->signature;
  const TensorSpecs specs = signature.specs();
  const std::vector<std::string> names = signature.input_names();
  std::vector<std::size_t> found;
  for (std::size_t i = 0; i < names.size(); ++i) {
    if (signature.has_samples(i) && is_class_label(specs[i])) {
      found.push_back(i);
    }
  }
  if (found.size() != 1) {
    reject_local_model("train.local",
                       fmt::format("local learning needs a classifier whose batch has exactly one "
                                   "int64 tensor of shape [B], the labels; found {} among {}",
                                   found.size(), join(names, ", ")));
  }
  return found.front();
}

// What all heads of the model have in common.
LocalHeadSpec common_head_spec(const Model& model, const LocalConfig& config) {
  LocalHeadSpec spec;
  if (model.converted != nullptr) {
    if (!config.classes) {
      reject_local_model("train.local.classes",
                         "a converted model does not tell its number of classes; set this key");
    }
    spec.classes = *config.classes;
    spec.labels = label_input_of(model);
    return spec;
  }
  const TensorSpec scores = model.output();
  if (!is_class_label(model.target) || scores.sample_shape.size() != 1 || model.num_hops() > 0) {
    reject_local_model("train.local",
                       fmt::format("local learning needs a classifier of independent samples with "
                                   "one label each, which {} is not; remove this table",
                                   model.name));
  }
  spec.classes = scores.sample_shape.front();
  if (config.classes.value_or(spec.classes) != spec.classes) {
    reject_local_model("train.local.classes",
                       fmt::format("the model has {} classes; remove this key", spec.classes));
  }
  return spec;
}

bool carries_features(const TensorSpec& spec) {
  return spec.has_gradient && at::isFloatingType(spec.dtype);
}

// Why no block can end with `layer`; empty if one can.
std::string block_end_obstacle(const Model& model, const TensorSpecs& outputs, int layer) {
  if (layer + 1 == std::ssize(model.layers)) {
    return "it is the last layer";
  }
  for (int later = layer + 1; later < std::ssize(model.layers); ++later) {
    for (const int from : model.inputs_of(later)) {
      if (from != kModelInput && from < layer) {
        return fmt::format("a skip connection to {} passes it",
                           in_quotes(model.layers[later]->name()));
      }
    }
  }
  if (std::ranges::count_if(outputs, carries_features) != 1) {
    return "it does not have exactly one output with a gradient";
  }
  if (pooled_shape(std::ranges::find_if(outputs, carries_features)->sample_shape, 1).empty()) {
    return "its output is no image, sequence or vector";
  }
  std::vector<int> before(static_cast<std::size_t>(layer) + 1);
  std::iota(before.begin(), before.end(), 0);
  return tie_across(model, before);
}

int local_layer_index(const Model& model, const std::string& name) {
  const std::vector<std::string> names = model.layer_names();
  const auto found = std::ranges::find(names, name);
  if (found == names.end()) {
    reject_local_model("train.local.after",
                       fmt::format("{} has no layer {}{}; its layers are {}", model.name,
                                   in_quotes(name), did_you_mean(name, names), join(names, ", ")));
  }
  return static_cast<int>(found - names.begin());
}

std::vector<int> named_block_ends(const Model& model, const std::vector<TensorSpecs>& outputs,
                                  const std::vector<std::string>& names) {
  std::vector<int> ends;
  for (const std::string& name : names) {
    const int layer = local_layer_index(model, name);
    const std::string obstacle = !ends.empty() && layer <= ends.back()
                                     ? "the names must follow the model's order"
                                     : block_end_obstacle(model, outputs[layer], layer);
    if (!obstacle.empty()) {
      reject_local_model("train.local.after",
                         fmt::format("a block cannot end with {}: {}; name another layer",
                                     in_quotes(name), obstacle));
    }
    ends.push_back(layer);
  }
  return ends;
}

bool has_weight_matrix(const Layer& layer) {
  return std::ranges::any_of(layer.parameters(),
                             [](const ParameterSpec& each) { return each.shape.size() > 1; });
}

struct BlockEndCandidate {
  int layer = 0;
  double flops = 0;  // up to and including it
};

// Each boundary is the candidate nearest to its share of the FLOPs. A candidate lies just before a
// weight matrix, so normalization, activation and pooling stay with the layer that they follow.
std::vector<int> balanced_block_ends(const Model& model, const std::vector<TensorSpecs>& outputs,
                                     int blocks) {
  std::vector<BlockEndCandidate> candidates;
  double flops = 0;
  bool has_weights = false;
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    if (has_weight_matrix(*model.layers[l])) {
      if (has_weights && block_end_obstacle(model, outputs[l - 1], l - 1).empty()) {
        candidates.push_back({l - 1, flops});
      }
      has_weights = true;
    }
    flops += model.layers[l]->forward_flops(layer_inputs(model, outputs, l));
  }
  if (std::ssize(candidates) < blocks - 1) {
    reject_local_model("train.local.blocks",
                       fmt::format("{} can be cut into at most {}, found {}; use fewer", model.name,
                                   counted(candidates.size() + 1, "block"), blocks));
  }
  std::vector<int> ends;
  auto first = candidates.begin();
  for (int block = 1; block < blocks; ++block) {
    const double wanted = flops * block / blocks;
    const auto nearest = std::ranges::min_element(
        first, candidates.end() - (blocks - 1 - block), {},
        [wanted](const BlockEndCandidate& each) { return std::abs(each.flops - wanted); });
    ends.push_back(nearest->layer);
    first = nearest + 1;
  }
  return ends;
}

// The layers after `before` read the head in its place.
void insert_head_after(Model& model, int before, LayerPtr head, std::vector<int> head_inputs) {
  std::vector<std::vector<int>> inputs;
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    for (int& from : inputs.emplace_back(model.inputs_of(l))) {
      from += from >= before ? 1 : 0;
    }
  }
  inputs.insert(inputs.begin() + before + 1, std::move(head_inputs));
  model.inputs = std::move(inputs);
  model.layers.insert(model.layers.begin() + before + 1, std::move(head));
}

void insert_local_heads(Model& model, const std::vector<LocalHeadSpec>& heads) {
  for (const LocalHeadSpec& head : heads) {
    const int before = local_layer_index(model, head.after);
    const std::size_t num_passed = layer_outputs(model)[before].size();
    std::vector<int> inputs = {before};
    if (head.labels) {
      inputs.push_back(kModelInput);
    }
    insert_head_after(model, before,
                      local_head(head, num_passed, head.labels ? model.input_specs().size() : 0),
                      std::move(inputs));
  }
}

}  // namespace

void add_local_heads(Model& model, const std::optional<LocalConfig>& config) {
  if (!config) {
    return;
  }
  check_model(model);
  const LocalHeadSpec common = common_head_spec(model, *config);
  const std::vector<TensorSpecs> outputs = layer_outputs(model);
  const std::vector<int> ends = config->after.empty()
                                    ? balanced_block_ends(model, outputs, config->blocks)
                                    : named_block_ends(model, outputs, config->after);
  std::vector<LocalHeadSpec> heads;
  for (const int layer : ends) {
    const auto features = std::ranges::find_if(outputs[layer], carries_features);
    LocalHeadSpec& head = heads.emplace_back(common);
    head.name = fmt::format("local_head{}", heads.size());
    head.after = model.layers[layer]->name();
    head.features = static_cast<std::size_t>(features - outputs[layer].begin());
    head.pooled = pooled_shape(features->sample_shape, config->pool);
  }
  insert_local_heads(model, heads);
  if (model.converted == nullptr) {
    return;
  }
  model.converted->rewrites.emplace_back(
      [heads](Model& later) { insert_local_heads(later, heads); });
  for (const auto& other : {model.converted->evaluation, model.converted->prediction}) {
    if (other != nullptr) {
      insert_local_heads(*other, heads);
    }
  }
}

}  // namespace millrace
