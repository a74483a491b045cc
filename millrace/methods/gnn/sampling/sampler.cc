#include "millrace/methods/gnn/sampling/sampler.h"

#include <algorithm>
#include <bit>
#include <memory>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/random.h"

namespace millrace::gnn {
namespace {

// Numbers nodes in the order of their first appearance. A hash table with linear probing, because
// std::unordered_map would allocate for every node.
class NodeNumbering {
 public:
  explicit NodeNumbering(int64_t most_nodes)
      : slots_(std::bit_ceil(2 * static_cast<uint64_t>(most_nodes) + 1), kFree) {}

  Node place_of(Node node) {
    constexpr uint64_t kGoldenRatio = 0x9E3779B97F4A7C15;
    for (uint64_t probe = static_cast<uint64_t>(node) * kGoldenRatio >> 32;; ++probe) {
      Node& place = slots_[probe & (slots_.size() - 1)];
      if (place == kFree) {
        place = static_cast<Node>(nodes_.size());
        nodes_.push_back(node);
      }
      if (nodes_[place] == node) {
        return place;
      }
    }
  }
  std::vector<Node> take_nodes() { return std::move(nodes_); }

 private:
  static constexpr Node kFree = -1;

  std::vector<Node> slots_;
  std::vector<Node> nodes_;
};

// Appends a uniform sample without replacement, ascending like the row. Floyd's algorithm.
void append_sample(std::span<const Node> row, int64_t fanout, const RandomKey& key, Node node,
                   std::vector<Node>& out) {
  const int64_t degree = std::ssize(row);
  if (degree <= fanout) {
    out.insert(out.end(), row.begin(), row.end());
    return;
  }
  const int64_t first = std::ssize(out);
  for (int64_t last = degree - fanout; last < degree; ++last) {
    const Node drawn = row[key.below(static_cast<uint64_t>(node) << 32 | last, last + 1)];
    const auto place = std::lower_bound(out.begin() + first, out.end(), drawn);
    if (place != out.end() && *place == drawn) {
      out.push_back(row[last]);
    } else {
      out.insert(place, drawn);
    }
  }
}

Block block_of_sample(std::span<const Node> targets, Adjacency sample, int64_t num_nodes) {
  Block block;
  block.neighbours = std::move(sample);
  std::vector<Node>& columns = block.neighbours.columns;
  NodeNumbering numbering(std::min(std::ssize(targets) + std::ssize(columns), num_nodes));
  for (int64_t row = 0; row < std::ssize(targets); ++row) {
    const Node place = numbering.place_of(targets[row]);
    MILLRACE_CHECK(place == row, "a minibatch has a node twice");
  }
  for (Node& column : columns) {
    column = numbering.place_of(column);
  }
  block.sources = numbering.take_nodes();
  return block;
}

}  // namespace

Adjacency sample_neighbours(const Adjacency& neighbours, std::span<const Node> nodes,
                            const NeighbourDraw& draw) {
  const RandomKey key = RandomKey(draw.seed).with("neighbours").with(draw.step).with(draw.hop);
  Adjacency sample;
  for (const Node node : nodes) {
    append_sample(neighbours.row(node), draw.fanout, key, node, sample.columns);
    sample.offsets.push_back(std::ssize(sample.columns));
  }
  return sample;
}

NeighbourSampler::NeighbourSampler(const Adjacency& neighbours, int num_hops,
                                   std::vector<int64_t> fanouts, uint64_t seed,
                                   SampleNeighbours remote)
    : neighbours_(neighbours),
      num_hops_(num_hops),
      fanouts_(std::move(fanouts)),
      seed_(seed),
      remote_(std::move(remote)) {
  MILLRACE_CHECK(num_hops >= 1 && !fanouts_.empty() && std::ranges::min(fanouts_) >= 1);
  fanouts_.resize(num_hops, int64_t{fanouts_.back()});
}

std::vector<Block> NeighbourSampler::sample(std::span<const Node> nodes, int64_t step) const {
  std::vector<Block> sampled(num_hops_);
  for (int hop = num_hops_ - 1; hop >= 0; --hop) {
    const NeighbourDraw draw{seed_, step, hop, fanouts_[num_hops_ - 1 - hop]};
    Adjacency rows = remote_ ? remote_(nodes, draw) : sample_neighbours(neighbours_, nodes, draw);
    sampled[hop] = block_of_sample(nodes, std::move(rows), neighbours_.num_rows());
    nodes = sampled[hop].sources;
  }
  return sampled;
}

Blocks NeighbourSampler::build(std::vector<Block> sampled) const {
  Blocks built;
  for (Block& block : sampled) {
    block.degrees.reserve(block.sources.size());
    for (const Node source : block.sources) {
      block.degrees.push_back(static_cast<Node>(neighbours_.degree(source)));
    }
    block.transposed = transpose(block.neighbours, block.num_sources());
    built.push_back(std::make_shared<const Block>(std::move(block)));
  }
  return built;
}

}  // namespace millrace::gnn
