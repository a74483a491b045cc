// NeighbourSampler: the blocks of a minibatch of nodes, as in GraphSAGE (Hamilton et al., NeurIPS
// 2017).
//
// A node's sample depends only on the seed, the step, the hop and the node. Its output is therefore
// the same in every minibatch of that step. Const methods are thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <limits>
#include <span>
#include <vector>

#include "millrace/methods/gnn/block.h"

namespace millrace::gnn {

inline constexpr int64_t kAllNeighbours = std::numeric_limits<int64_t>::max();

// All that a node's sample depends on, besides the node.
struct NeighbourDraw {
  uint64_t seed = 0;
  int64_t step = 0;
  int64_t hop = 0;
  int64_t fanout = 1;
};

// One row per node: up to `draw.fanout` of its neighbours, ascending.
Adjacency sample_neighbours(const Adjacency& neighbours, std::span<const Node> nodes,
                            const NeighbourDraw& draw);
// The same from edges that are stored elsewhere. Must be thread-safe.
using SampleNeighbours =
    std::function<Adjacency(std::span<const Node> nodes, const NeighbourDraw& draw)>;

class NeighbourSampler {
 public:
  // `fanouts`: the most neighbours per node, from the last hop back to the first. Hops beyond the
  // list use its last number. `neighbours` outlives the sampler. With `remote`, only its degrees
  // are read.
  NeighbourSampler(const Adjacency& neighbours, int num_hops, std::vector<int64_t> fanouts,
                   uint64_t seed, SampleNeighbours remote = {});

  // One block per hop. The last one's targets are `nodes`, which must be distinct, and each block's
  // targets are the sources of the next.
  Blocks blocks(std::span<const Node> nodes, int64_t step) const {
    return build(sample(nodes, step));
  }

  // The two stages of blocks(). The first leaves out `degrees` and `transposed`.
  std::vector<Block> sample(std::span<const Node> nodes, int64_t step) const;
  Blocks build(std::vector<Block> sampled) const;

 private:
  const Adjacency& neighbours_;
  int num_hops_;
  std::vector<int64_t> fanouts_;
  uint64_t seed_;
  SampleNeighbours remote_;
};

}  // namespace millrace::gnn
