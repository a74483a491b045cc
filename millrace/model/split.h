// Tensor parallelism: which layers a rank has a shard of, and where a shard's parameters lie in the
// whole ones, which are all that checkpoints and comparisons know. Pure functions; thread-safe.
//
// Attention and feed-forward blocks are sharded as in Megatron-LM (graph/sharded_blocks.h). Another
// layer is split by its outputs, if Layer::split() can: a shard has some rows of the weights,
// all-gathers the output and all-reduces the input gradient. That setting is the one of Shrivastava
// et al., "A Data and Model-Parallel, Distributed and Scalable Framework for Training of Deep
// Networks in Apache Spark", 2017, whose algorithm we reconstructed.
#pragma once

#include <ATen/core/Tensor.h>

#include <map>
#include <set>
#include <string>
#include <vector>

#include "millrace/core/profile.h"
#include "millrace/core/shard_range.h"
#include "millrace/model/model.h"

namespace millrace {

struct ParameterSlot;

// In how many parts Layer::split() splits a layer of the model at most; 1 where it stays whole.
int most_parts(const Model& model, const Layer& layer);

// By index: shard `part` of `parts` of each layer that is not replicated. A shard may take and
// return shards of tensors. `trained` has the same parameters, and decides which are sharded.
std::map<int, LayerPtr> shard_layers(const Model& model, int part, int parts, const Model& trained);

// The names of those layers that have parameters.
std::set<std::string> split_layers(const Model& model, int parts);
// The names of the parameters with several dimensions that every rank has whole.
std::vector<std::string> replicated_matrices(const Model& model, int parts);

// Per layer, for predictions.
std::vector<BlockProfile> profile_blocks(const Model& model);

// Where a shard's parameter lies in the flattened whole one; empty if it is whole.
std::vector<StridedRange> ranges_in_whole(const ParameterSpec& parameter);
// Where the elements `own` of a stage's parameter lie there, in order. No range is empty.
std::vector<StridedRange> ranges_in_whole(const ParameterSlot& slot, ShardRange own);
std::vector<int64_t> whole_shape(const Model& model, const ParameterSlot& slot);

// A view of these elements of a contiguous tensor: [count, size], or [size] for a single run.
at::Tensor elements_in(const at::Tensor& whole, const StridedRange& range);
// Copies the consecutive elements of `shard` to their places in the contiguous `whole`.
void copy_to_whole(const at::Tensor& whole, const std::vector<StridedRange>& ranges,
                   const at::Tensor& shard);
// The inverse. `whole` may be mapped from a file (mapped_tensor.h).
void copy_from_whole(const at::Tensor& shard, const std::vector<StridedRange>& ranges,
                     const at::Tensor& whole);

}  // namespace millrace
