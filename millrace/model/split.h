// Tensor parallelism: which layers a rank has a shard of. Pure functions; thread-safe.
//
// Attention and feed-forward blocks are sharded as in Megatron-LM (transforms/sharded_blocks.h).
// Another layer is split by its outputs, if Layer::split() can: a shard has some rows of the
// weights, all-gathers the output and all-reduces the input gradient. That setting is the one of
// Shrivastava et al., "A Data and Model-Parallel, Distributed and Scalable Framework for Training
// of Deep Networks in Apache Spark", 2017, whose algorithm we reconstructed.
#pragma once

#include <map>
#include <set>
#include <string>
#include <vector>

#include "millrace/core/profile.h"
#include "millrace/model/model.h"

namespace millrace {

// Whether it shares a weight with another layer. That weight stays whole.
bool is_tied(const Model& model, const Layer& layer);

// In how many parts Layer::split() splits a layer of the model at most; 1 where it stays whole.
int most_parts(const Model& model, const Layer& layer);

// By index: shard `part` of `parts` of each layer that is not replicated. A shard may take and
// return shards of tensors. `trained` has the same parameters, and decides which are sharded.
std::map<int, LayerPtr> shard_layers(const Model& model, int part, int parts, const Model& trained);

// The names of those layers that have parameters.
std::set<std::string> split_layers(const Model& model, int parts);
// The names of the parameters with several dimensions that every rank has whole.
std::vector<std::string> replicated_matrices(const Model& model, int parts);

// The names of the layers inside a block: each rank has only a shard of some output of theirs.
std::set<std::string> layers_with_sharded_output(const Model& model, int parts);

// Per layer, for predictions.
std::vector<BlockProfile> profile_blocks(const Model& model);

}  // namespace millrace
