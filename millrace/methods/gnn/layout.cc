#include "millrace/methods/gnn/layout.h"

#include <algorithm>
#include <numeric>
#include <span>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/random.h"

namespace millrace::gnn {
namespace {

constexpr Node kNoPlace = -1;

// Per part, its nodes in ascending order.
Adjacency nodes_by_part(const Division& division) {
  Adjacency part_of_node{std::vector<int64_t>(division.part.size() + 1), division.part};
  std::iota(part_of_node.offsets.begin(), part_of_node.offsets.end(), 0);
  return transpose(part_of_node, int64_t{division.num_partitions} * division.num_chunks);
}

// Calls visit(peer) once for each other partition in whose halo the node is.
class HaloPeers {
 public:
  HaloPeers(const Adjacency& neighbours, const Division& division)
      : neighbours_(neighbours), division_(division), last_node_(division.num_partitions, -1) {}

  // At most once per node.
  template <typename Visit>
  void for_each(Node node, const Visit& visit) {
    last_node_[division_.partition(node)] = node;
    for (const Node other : neighbours_.row(node)) {
      const int peer = division_.partition(other);
      if (std::exchange(last_node_[peer], node) != node) {
        visit(peer);
      }
    }
  }

 private:
  const Adjacency& neighbours_;
  const Division& division_;
  std::vector<Node> last_node_;  // per partition
};

class PartitionBuilder {
 public:
  PartitionBuilder(const Adjacency& neighbours, const Division& division, int index)
      : neighbours_(neighbours),
        division_(division),
        index_(index),
        members_(nodes_by_part(division)),
        places_(neighbours.num_rows(), kNoPlace) {}

  Partition build() && {
    for (int chunk = 0; chunk < division_.num_chunks; ++chunk) {
      partition_.chunks.emplace_back().first = std::ssize(partition_.nodes);
      for (const Node node : members(index_, chunk)) {
        add_node(node);
      }
    }
    partition_.num_own = std::ssize(partition_.nodes);
    add_halo();
    for (int chunk = 0; chunk < division_.num_chunks; ++chunk) {
      Chunk& made = partition_.chunks[chunk];
      made.source_places = source_places(members(index_, chunk));
      made.block = block_of(made.source_places, members(index_, chunk));
      made.halo = halo_rows(chunk);
    }
    return std::move(partition_);
  }

 private:
  std::span<const Node> members(int partition, int chunk) const {
    return members_.row(partition * division_.num_chunks + chunk);
  }

  void add_node(Node node) {
    places_[node] = static_cast<Node>(partition_.nodes.size());
    partition_.nodes.push_back(node);
  }

  void add_halo() {
    std::vector<bool> is_neighbour(places_.size(), false);
    for (const Node node : partition_.nodes) {
      for (const Node other : neighbours_.row(node)) {
        is_neighbour[other] = true;
      }
    }
    for (const Node node : members_.columns) {
      if (is_neighbour[node] && places_[node] == kNoPlace) {
        add_node(node);
      }
    }
  }

  std::vector<Node> source_places(std::span<const Node> targets) const {
    std::vector<Node> sources;
    std::vector<bool> is_source(partition_.nodes.size(), false);
    const auto add = [&](Node node) {
      if (!is_source[places_[node]]) {
        is_source[places_[node]] = true;
        sources.push_back(places_[node]);
      }
    };
    std::ranges::for_each(targets, add);
    for (const Node target : targets) {
      std::ranges::for_each(neighbours_.row(target), add);
    }
    std::sort(sources.begin() + std::ssize(targets), sources.end());
    return sources;
  }

  std::shared_ptr<const Block> block_of(const std::vector<Node>& sources,
                                        std::span<const Node> targets) const {
    auto block = std::make_shared<Block>();
    std::vector<Node> source_at(partition_.nodes.size());
    for (const Node place : sources) {
      source_at[place] = static_cast<Node>(block->sources.size());
      block->sources.push_back(partition_.nodes[place]);
      block->degrees.push_back(static_cast<Node>(neighbours_.degree(partition_.nodes[place])));
    }
    Adjacency& rows = block->neighbours;
    rows.columns.reserve(std::accumulate(block->degrees.begin(),
                                         block->degrees.begin() + std::ssize(targets), int64_t{0}));
    for (const Node target : targets) {
      for (const Node other : neighbours_.row(target)) {
        rows.columns.push_back(source_at[places_[other]]);
      }
      rows.offsets.push_back(std::ssize(rows.columns));
    }
    block->transposed = transpose(rows, block->num_sources());
    return block;
  }

  std::vector<HaloRows> halo_rows(int chunk) const {
    std::vector<HaloRows> halo(division_.num_partitions);
    HaloPeers peers(neighbours_, division_);
    for (const Node node : members(index_, chunk)) {
      peers.for_each(node, [&](int peer) { halo[peer].sent.push_back(places_[node]); });
    }
    for (int peer = 0; peer < division_.num_partitions; ++peer) {
      halo[peer].peer = peer;
      for (const Node node : members(peer, chunk)) {
        if (places_[node] >= partition_.num_own) {
          halo[peer].received.push_back(places_[node]);
        }
      }
    }
    std::erase_if(halo,
                  [](const HaloRows& rows) { return rows.sent.empty() && rows.received.empty(); });
    return halo;
  }

  const Adjacency& neighbours_;
  const Division& division_;
  int index_;
  Adjacency members_;
  std::vector<Node> places_;  // per node of the graph, in partition_.nodes
  Partition partition_;
};

}  // namespace

Partition partition_of(const Adjacency& neighbours, const Division& division, int partition) {
  MILLRACE_CHECK(std::ssize(division.part) == neighbours.num_rows());
  MILLRACE_CHECK(partition >= 0 && partition < division.num_partitions);
  return PartitionBuilder(neighbours, division, partition).build();
}

std::vector<PartSizes> part_sizes(const Adjacency& neighbours, const Division& division) {
  MILLRACE_CHECK(std::ssize(division.part) == neighbours.num_rows());
  const Adjacency members = nodes_by_part(division);
  std::vector<PartSizes> all(members.num_rows());
  std::vector<int32_t> last_reader(division.part.size(), -1);  // per node, a part
  HaloPeers peers(neighbours, division);
  for (int32_t part = 0; part < members.num_rows(); ++part) {
    PartSizes& sizes = all[part];
    sizes.targets = members.degree(part);
    sizes.sources = sizes.targets;
    sizes.rows_sent.assign(division.num_partitions, 0);
    for (const Node node : members.row(part)) {
      sizes.edges += neighbours.degree(node);
      for (const Node other : neighbours.row(node)) {
        if (division.part[other] != part && std::exchange(last_reader[other], part) != part) {
          ++sizes.sources;
        }
      }
      peers.for_each(node, [&](int peer) { ++sizes.rows_sent[peer]; });
    }
  }
  return all;
}

std::vector<int> chunk_order(int num_chunks, bool shuffles, uint64_t seed, int64_t step) {
  std::vector<int> order(num_chunks);
  if (shuffles) {
    const RandomKey key = RandomKey(seed).with("chunk order").with(static_cast<uint64_t>(step));
    std::ranges::copy(permutation(key, num_chunks), order.begin());
  } else {
    std::iota(order.begin(), order.end(), 0);
  }
  return order;
}

}  // namespace millrace::gnn
