// Tensor parallelism for attention and feed-forward blocks: Shoeybi et al., "Megatron-LM: Training
// Multi-Billion Parameter Language Models Using Model Parallelism", 2019, section 3. Private to
// `model`.
//
// A block begins with matrix multiplications that are sharded by their output features, and ends
// with one that is sharded by its input features and an all-reduce. A weight begins a block if
// sharding it so makes no forward pass all-gather. A block may span several layers.
#pragma once

#include <map>
#include <set>
#include <utility>
#include <vector>

#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/model.h"
#include "millrace/model/transforms/sharded_graphs.h"

namespace millrace::internal {

// By layer: the placement of each of its weights. Layers without a sharded one may be missing.
using BlockWeights = std::map<int, Placements>;

class ShardableModel {
 public:
  // The model must outlive this object.
  explicit ShardableModel(const Model& model);

  BlockWeights find_blocks(int parts) const;
  // The graphs of each layer that has a sharded weight or input. `weights` may come from another
  // model with the same parameters.
  std::map<int, ShardedGraphs> shard(const BlockWeights& weights, int part, int parts) const;
  LayerPtr make_shard(int layer, const BlockWeights& weights, ShardedGraphs graphs, int part,
                      int parts) const;

 private:
  // Layers that are missing are whole.
  struct Layout {
    BlockWeights weights;
    std::map<int, Placements> outputs;
  };

  void add_graphs(int index, const GraphLayer& layer);
  ShardRequest request_for(int layer, const Layout& changed, const Layout& base, int parts) const;
  bool can_shard(int layer, std::size_t weight, Sharding sharding, int parts) const;
  std::vector<std::pair<std::size_t, Sharding>> openings(int layer, int parts) const;
  bool spread(int first, Layout& changed, const Layout& base, int parts) const;

  const Model& model_;
  std::vector<TensorSpecs> specs_;
  std::vector<std::vector<int>> consumers_;
  std::set<std::pair<std::string, std::string>> tied_;  // owner and name
  std::map<int, ShardableGraphs> layers_;               // the GraphLayers
};

}  // namespace millrace::internal
