#include "millrace/model/split.h"

#include <algorithm>
#include <utility>

#include "millrace/model/transforms/sharded_blocks.h"
#include "millrace/model/whole_parameter.h"

namespace millrace {
namespace {

// Profiles describe blocks up to this degree.
constexpr int kMostProfiledDegree = 64;

BlockProfile block_profile(const Model& model, const Layer& layer,
                           const internal::Placements& weights,
                           const internal::ShardedGraphs& graphs) {
  BlockProfile block{
      .forward_all_reduces = graphs.forward_all_reduces,
      .backward_all_reduces = graphs.backward_all_reduces + graphs.all_gathers,
      .shards_output = std::ranges::all_of(graphs.outputs, &internal::Placement::has_value)};
  const std::vector<ParameterSpec> own = layer.parameters();
  const auto element_bytes = static_cast<int64_t>(c10::elementSize(model.dtype()));
  for (std::size_t w = 0; w < std::min(own.size(), weights.size()); ++w) {
    block.parameter_bytes += weights[w] ? own[w].elements() * element_bytes : 0;
  }
  return block;
}

}  // namespace

bool is_tied(const Model& model, const Layer& layer) {
  for (const LayerPtr& user : model.layers) {
    for (const BorrowedParameter& borrowed : user->borrowed()) {
      if (user->name() == layer.name() || borrowed.layer == layer.name()) {
        return true;
      }
    }
  }
  return false;
}

int most_parts(const Model& model, const Layer& layer) {
  if (is_tied(model, layer)) {
    return 1;
  }
  // Taking it that what splits in so many parts does in fewer: only predictions go by this.
  int most = 1;
  for (int more = 1 << 20; more > 0; more /= 2) {
    most += layer.split(0, most + more) != nullptr ? more : 0;
  }
  return most;
}

std::map<int, LayerPtr> shard_layers(const Model& model, int part, int parts,
                                     const Model& trained) {
  std::map<int, LayerPtr> shards;
  if (parts == 1) {
    return shards;
  }
  const internal::ShardableModel shardable(model);
  const internal::BlockWeights weights = &trained == &model
                                             ? shardable.find_blocks(parts)
                                             : internal::ShardableModel(trained).find_blocks(parts);
  for (auto& [layer, graphs] : shardable.shard(weights, part, parts)) {
    shards[layer] = shardable.make_shard(layer, weights, std::move(graphs), part, parts);
  }
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    LayerPtr shard = shards.contains(l) ? nullptr : model.layers[l]->split(part, parts);
    if (shard != nullptr && !is_tied(model, *model.layers[l])) {
      shards[l] = std::move(shard);
    }
  }
  return shards;
}

std::set<std::string> split_layers(const Model& model, int parts) {
  std::set<std::string> names;
  for (const auto& [index, shard] : shard_layers(model, 0, parts, model)) {
    if (!shard->parameters().empty()) {
      names.insert(shard->name());
    }
  }
  return names;
}

std::vector<std::string> replicated_matrices(const Model& model, int parts) {
  const std::map<int, LayerPtr> shards = shard_layers(model, 0, parts, model);
  std::vector<std::string> names;
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    const Layer& layer = shards.contains(l) ? *shards.at(l) : *model.layers[l];
    for (const ParameterSpec& parameter : layer.parameters()) {
      if (parameter.shape.size() > 1 && ranges_in_whole(parameter).empty()) {
        names.push_back(layer.tensor_name(parameter.name));
      }
    }
  }
  return names;
}

std::set<std::string> layers_with_sharded_output(const Model& model, int parts) {
  std::set<std::string> names;
  if (parts == 1) {
    return names;
  }
  const internal::ShardableModel shardable(model);
  const internal::BlockWeights weights = shardable.find_blocks(parts);
  for (const auto& [l, graphs] : shardable.shard(weights, 0, parts)) {
    if (std::ranges::any_of(graphs.outputs, &internal::Placement::has_value)) {
      names.insert(model.layers[l]->name());
    }
  }
  return names;
}

std::vector<BlockProfile> profile_blocks(const Model& model) {
  const internal::ShardableModel shardable(model);
  std::vector<BlockProfile> blocks(model.layers.size());
  for (int parts = 2; parts <= kMostProfiledDegree; ++parts) {
    internal::BlockWeights weights = shardable.find_blocks(parts);
    for (const auto& [l, graphs] : shardable.shard(weights, 0, parts)) {
      const BlockProfile found = block_profile(model, *model.layers[l], weights[l], graphs);
      if (blocks[l].degrees.empty()) {
        blocks[l] = found;
      }
      if (found.parameter_bytes >= blocks[l].parameter_bytes) {
        blocks[l].degrees.push_back(parts);
      }
    }
  }
  return blocks;
}

}  // namespace millrace
