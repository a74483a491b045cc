#include "millrace/model/transforms/sharded_blocks.h"

#include <c10/util/accumulate.h>

#include <algorithm>

#include "millrace/model/convert/converted.h"
#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/passes/packed_rows.h"

namespace millrace::internal {
namespace {

// A fused weight has up to three parts: query, key and value.
constexpr int64_t kMostFusedProjections = 3;

// Two sets of symbol values that have nothing in common with each other or with usual widths.
std::vector<int64_t> trial_symbols(const Model& model, std::size_t set) {
  const std::size_t count =
      model.converted == nullptr ? 1 : model.converted->signature.symbols().size();
  std::vector<int64_t> symbols;
  for (std::size_t i = 0; i < count; ++i) {
    symbols.push_back(static_cast<int64_t>(set == 0 ? 101 + 6 * i : 211 + 12 * i));
  }
  return symbols;
}

bool has_shard(const Placements& placements) {
  return std::ranges::any_of(placements, &Placement::has_value);
}

// The entry of `changed`, else that of `base`, padded to `count`.
Placements placements_at(int layer, const std::map<int, Placements>& changed,
                         const std::map<int, Placements>& base, std::size_t count) {
  const std::map<int, Placements>& source = changed.contains(layer) ? changed : base;
  Placements found = source.contains(layer) ? source.at(layer) : Placements();
  found.resize(count);
  return found;
}

void shard_parameter(ParameterSpec& parameter, Sharding sharding, int part, int parts) {
  const std::size_t dim = wrap_dim(sharding.dim, parameter.shape.size());
  const int64_t run =
      sharding.chunk * c10::multiply_integers(at::IntArrayRef(parameter.shape).slice(dim + 1));
  parameter.shape[dim] /= parts;
  parameter.in_whole = {part * run, run, parts * run, parameter.elements() / run};
}

}  // namespace

ShardableModel::ShardableModel(const Model& model)
    : model_(model), specs_(layer_outputs(model)), consumers_(model.layers.size()) {
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    for (const int from : model.inputs_of(l)) {
      if (from != kModelInput) {
        consumers_[from].push_back(l);
      }
    }
    for (const BorrowedParameter& borrowed : model.layers[l]->borrowed()) {
      tied_.emplace(borrowed.layer, borrowed.name);
    }
    if (const auto* layer = dynamic_cast<const GraphLayer*>(model.layers[l].get())) {
      add_graphs(l, *layer);
    }
  }
}

void ShardableModel::add_graphs(int index, const GraphLayer& layer) {
  const LayerDefinition& definition = layer.definition();
  LayerGraphs graphs = on_all_rows(definition.graphs(layer_inputs(model_, specs_, index).size()));
  ShapePair pair;
  for (std::size_t set = 0; set < pair.size(); ++set) {
    const std::vector<int64_t> symbols = trial_symbols(model_, set);
    ValueShapes& shapes = pair[set];
    const auto add_boundary = [&](GraphValue value, const TensorSpec& spec, int from,
                                  std::size_t k) {
      const auto producer = layers_.find(from);
      if (!spec.dynamic) {
        shapes[value] = spec.sample_shape;
        shapes[value].insert(shapes[value].begin(), symbols.front());
      } else if (producer != layers_.end()) {
        const ValueShapes& known = producer->second.shapes[set];
        if (const auto found = known.find(producer->second.graphs.forward.outputs.at(k));
            found != known.end()) {
          shapes[value] = found->second;
        }
      }
    };
    std::size_t next = 0;
    for (const int from : model_.inputs_of(index)) {
      const TensorSpecs specs = from == kModelInput ? model_.input_specs() : specs_[from];
      for (std::size_t k = 0; k < specs.size() && next < graphs.inputs.size(); ++k) {
        add_boundary(graphs.inputs[next++], specs[k], from, k);
      }
    }
    const std::size_t num_own = definition.parameters.size();
    for (std::size_t w = 0; w < graphs.weights.size(); ++w) {
      shapes[graphs.sums.at(w)] = shapes[graphs.weights[w]] =
          w < num_own ? definition.parameters[w].shape : definition.borrowed.at(w - num_own).shape;
    }
    for (const auto& [value, constant] : graphs.constants) {
      shapes[value] = constant.stored.sizes().vec();
    }
    std::erase_if(shapes,
                  [](const auto& entry) { return std::ranges::count(entry.second, 0) > 0; });
    infer_shapes(graphs.forward, symbols, shapes);
    for (std::size_t k = 0; k < graphs.gradients.size(); ++k) {
      if (const auto found = shapes.find(graphs.forward.outputs.at(k)); found != shapes.end()) {
        shapes[graphs.gradients[k]] = found->second;
      }
    }
    infer_shapes(graphs.input_gradient, symbols, shapes);
    infer_shapes(graphs.weight_gradient, symbols, shapes);
  }
  layers_.emplace(index, ShardableGraphs(std::move(graphs), std::move(pair)));
}

ShardRequest ShardableModel::request_for(int layer, const Layout& changed, const Layout& base,
                                         int parts) const {
  ShardRequest request{.inputs = {},
                       .weights = placements_at(layer, changed.weights, base.weights,
                                                layers_.at(layer).graphs.weights.size()),
                       .parts = parts};
  for (const int from : model_.inputs_of(layer)) {
    const std::size_t count =
        from == kModelInput ? 1 + model_.extra_inputs.size() : specs_[from].size();
    const Placements given = placements_at(from, changed.outputs, base.outputs, count);
    request.inputs.insert(request.inputs.end(), given.begin(), given.end());
  }
  // The loss and opaque layers take whole tensors.
  request.gathers_outputs =
      consumers_[layer].empty() ||
      !std::ranges::all_of(consumers_[layer], [this](int user) { return layers_.contains(user); });
  return request;
}

bool ShardableModel::can_shard(int layer, std::size_t weight, Sharding sharding, int parts) const {
  const std::vector<ParameterSpec> own = model_.layers[layer]->parameters();
  if (weight >= own.size() || tied_.contains({model_.layers[layer]->name(), own[weight].name}) ||
      own[weight].elements() == 0 || std::ssize(own[weight].shape) < -sharding.dim) {
    return false;
  }
  return own[weight].shape.end()[sharding.dim] % (sharding.chunk * parts) == 0;
}

// The weights that multiply from the right, with each way to shard their output features.
std::vector<std::pair<std::size_t, Sharding>> ShardableModel::openings(int layer, int parts) const {
  const ShardableGraphs& shardable = layers_.at(layer);
  std::vector<std::pair<std::size_t, Sharding>> found;
  for (const GraphNode& node : shardable.graphs.forward.nodes) {
    if (node.op != "aten::mm" && node.op != "aten::addmm") {
      continue;
    }
    const GraphValue right = node.arguments.at(node.op == "aten::mm" ? 1 : 2).value();
    const auto shape = shardable.shapes[0].find(right);
    if (shape == shardable.shapes[0].end() || shape->second.size() != 2) {
      continue;
    }
    for (int64_t fused = 1; fused <= kMostFusedProjections; ++fused) {
      const int64_t features = shape->second.back();
      const auto weight = features % (fused * parts) == 0
                              ? shardable.weight_behind(right, {-1, features / fused / parts})
                              : std::nullopt;
      if (weight && can_shard(layer, weight->first, weight->second, parts)) {
        found.push_back(*weight);
      }
    }
  }
  return found;
}

// Follows the shardings of `changed` from layer `first` on, and shards each weight of which only a
// shard is then used. Returns false at the first all-gather.
bool ShardableModel::spread(int first, Layout& changed, const Layout& base, int parts) const {
  std::set<int> pending = {first};
  while (!pending.empty()) {
    const int layer = *pending.begin();
    ShardRequest request = request_for(layer, changed, base, parts);
    request.forward_only = true;
    const ShardableGraphs& shardable = layers_.at(layer);
    const ShardedGraphs sharded = shard_graphs(shardable, request);
    if (sharded.all_gathers > 0) {
      return false;
    }
    Placements weights = request.weights;
    for (const auto& [weight, sharding] : sharded.sliced_weights) {
      if (can_shard(layer, weight, sharding, parts) && !weights[weight]) {
        weights[weight] = sharding;
      } else if (shardable.shapes[0].contains(shardable.graphs.weights[weight]) &&
                 shardable.shapes[0].at(shardable.graphs.weights[weight]).size() == 2) {
        return false;  // the backward pass would all-gather this matrix's gradient
      }
    }
    changed.weights[layer] = weights;
    if (weights != request.weights) {
      continue;
    }
    pending.erase(layer);
    if (sharded.outputs != placements_at(layer, {}, base.outputs, sharded.outputs.size())) {
      changed.outputs[layer] = sharded.outputs;
      pending.insert(consumers_[layer].begin(), consumers_[layer].end());
    }
  }
  return true;
}

BlockWeights ShardableModel::find_blocks(int parts) const {
  Layout layout;
  for (const auto& [layer, shardable] : layers_) {
    for (const auto& [weight, sharding] : openings(layer, parts)) {
      Layout changed;
      Placements& own = changed.weights[layer];
      own = placements_at(layer, {}, layout.weights, shardable.graphs.weights.size());
      if (!std::exchange(own[weight], sharding) && spread(layer, changed, layout, parts)) {
        changed.weights.merge(layout.weights);
        changed.outputs.merge(layout.outputs);
        layout = std::move(changed);
      }
    }
  }
  std::erase_if(layout.weights, [](const auto& entry) { return !has_shard(entry.second); });
  return std::move(layout.weights);
}

std::map<int, ShardedGraphs> ShardableModel::shard(const BlockWeights& weights, int part,
                                                   int parts) const {
  Layout layout{weights, {}};
  std::map<int, ShardedGraphs> sharded;
  for (const auto& [layer, shardable] : layers_) {
    ShardRequest request = request_for(layer, {}, layout, parts);
    request.part = part;
    if (has_shard(request.inputs) || has_shard(request.weights)) {
      sharded[layer] = shard_graphs(shardable, request);
      layout.outputs[layer] = sharded[layer].outputs;
    }
  }
  return sharded;
}

LayerPtr ShardableModel::make_shard(int layer, const BlockWeights& weights, ShardedGraphs graphs,
                                    int part, int parts) const {
  const auto& whole = static_cast<const GraphLayer&>(*model_.layers[layer]);
  LayerDefinition definition = whole.definition();
  const Placements own = placements_at(layer, {}, weights, definition.parameters.size());
  for (std::size_t w = 0; w < own.size(); ++w) {
    if (own[w]) {
      shard_parameter(definition.parameters[w], *own[w], part, parts);
    }
  }
  TensorSpecs specs = specs_[layer];
  for (std::size_t k = 0; k < specs.size(); ++k) {
    if (const Placement& placement = graphs.outputs.at(k); placement && !specs[k].dynamic) {
      specs[k].sample_shape[wrap_dim(placement->dim, specs[k].sample_shape.size())] /= parts;
    }
  }
  definition.outputs = [specs](const Layer&, const TensorSpecs&) { return specs; };
  definition.flops = [flops = whole.forward_flops(layer_inputs(model_, specs_, layer)) /
                              parts](const TensorSpecs&) { return flops; };
  definition.split = nullptr;
  definition.graphs = fixed_graphs(std::move(graphs.graphs));
  return make_graph_layer(std::move(definition));
}

}  // namespace millrace::internal
