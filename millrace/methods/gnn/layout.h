// How the nodes of a graph are divided: into partitions, one per replica, and each of these into
// chunks, one per microbatch. A partition's halo is its nodes' neighbours in other partitions.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "millrace/methods/gnn/block.h"
#include "millrace/methods/gnn/graph.h"

namespace millrace::gnn {

struct Division {
  int num_partitions = 1;
  int num_chunks = 1;
  std::vector<int32_t> part;  // per node: partition x num_chunks + chunk

  int partition(Node node) const { return part[node] / num_chunks; }
};

// By METIS, with few boundary nodes. Equal arguments give an equal result, and the partitions do
// not depend on `num_chunks`. No part is empty. Throws Error(kInvalidArgument) with too few nodes.
Division divide(const Adjacency& neighbours, int num_partitions, int num_chunks, uint64_t seed);

// What a partition and one other exchange for a chunk, as places in Partition::nodes. Both lists
// are ordered by the nodes' numbers in the whole graph, so one side's `sent` is the other's
// `received`.
struct HaloRows {
  int peer = 0;                // a partition
  std::vector<Node> sent;      // own nodes of this chunk that are in the peer's halo
  std::vector<Node> received;  // halo nodes that are in the peer's chunk of the same number
};

struct Chunk {
  int64_t first = 0;  // its nodes are Partition::nodes[first, first + block->num_targets())
  std::shared_ptr<const Block> block;
  std::vector<Node> source_places;  // of the block's sources in Partition::nodes
  std::vector<HaloRows> halo;       // by peer, ascending; only peers with a row to exchange
};

// All that a replica needs of the graph's structure. With one chunk, the block's sources are
// `nodes`.
struct Partition {
  std::vector<Node> nodes;  // own nodes chunk by chunk, then the halo
  int64_t num_own = 0;
  std::vector<Chunk> chunks;
};

Partition partition_of(const Adjacency& neighbours, const Division& division, int partition);

// The sizes that predictions and byte counts need.
struct PartSizes {
  int64_t targets = 0;
  int64_t sources = 0;
  int64_t edges = 0;
  std::vector<int64_t> rows_sent;  // forward, per partition
};
std::vector<PartSizes> part_sizes(const Adjacency& neighbours,
                                  const Division& division);  // by part

// The order in which a step runs the chunks: a permutation keyed by seed and step, or ascending.
std::vector<int> chunk_order(int num_chunks, bool shuffles, uint64_t seed, int64_t step);

}  // namespace millrace::gnn
