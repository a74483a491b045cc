#include "millrace/methods/gnn/sampling/partitioner.h"

#include <algorithm>
#include <map>
#include <numeric>
#include <tuple>
#include <utility>

#include "millrace/base/random.h"

namespace millrace::gnn {
namespace {

constexpr int32_t kNoCluster = -1;
constexpr int64_t kLargestCluster = 64;
// A cluster has at most this fraction of a partition's nodes, and of its training nodes.
constexpr int64_t kLeastClustersPerPartition = 32;
constexpr int64_t kRootsPerLargestCluster = 4;
// A cluster below this fraction of the largest size is merged into another.
constexpr int64_t kTinyClusterFraction = 16;
// The first pass places most clusters while few of their neighbours are placed.
constexpr int kPlacementPasses = 3;
constexpr int32_t kNoPartition = -1;

struct NodeCount {
  int64_t all = 0;
  int64_t training = 0;

  NodeCount operator+(const NodeCount& other) const {
    return {all + other.all, training + other.training};
  }
  bool fits(const NodeCount& limit) const { return all <= limit.all && training <= limit.training; }
};

struct NodeCluster {
  std::vector<Node> nodes;
  NodeCount size;
};

class Coarsening {
 public:
  Coarsening(const Graph& graph, int num_partitions, const RandomKey& key)
      : graph_(graph), trains_(graph.num_nodes()), cluster_of_(graph.num_nodes(), kNoCluster) {
    for (const Node node : graph.train) {
      trains_[node] = true;
    }
    const int64_t least = kLeastClustersPerPartition * num_partitions;
    limit_ = {std::clamp<int64_t>(graph.num_nodes() / least, 1, kLargestCluster),
              std::max<int64_t>(std::ssize(graph.train) / least, 1)};
    grow_clusters(permutation(key, graph.num_nodes()));
    merge_tiny_clusters();
  }

  // Some are empty.
  const std::vector<NodeCluster>& clusters() const { return clusters_; }
  int32_t cluster_of(Node node) const { return cluster_of_[node]; }

  // The number of edges from a cluster to each other one.
  std::map<int32_t, int64_t> edges_of(int32_t cluster) const {
    std::map<int32_t, int64_t> edges;
    for (const Node node : clusters_[cluster].nodes) {
      for (const Node other : graph_.neighbours.row(node)) {
        if (cluster_of_[other] != cluster) {
          ++edges[cluster_of_[other]];
        }
      }
    }
    return edges;
  }

 private:
  NodeCount count_of(Node node) const { return {1, trains_[node] ? 1 : 0}; }

  void add(Node node, int32_t cluster) {
    cluster_of_[node] = cluster;
    clusters_[cluster].nodes.push_back(node);
    clusters_[cluster].size = clusters_[cluster].size + count_of(node);
  }

  // Each round searches from new roots among the nodes that are left.
  void grow_clusters(const std::vector<int64_t>& roots) {
    auto root = roots.begin();
    for (int64_t left = graph_.num_nodes(); left > 0;) {
      const int64_t count =
          std::clamp<int64_t>(left * kRootsPerLargestCluster / limit_.all, 1, left);
      std::vector<Node> queue;
      for (; std::ssize(queue) < count; ++root) {
        if (cluster_of_[*root] == kNoCluster) {
          queue.push_back(static_cast<Node>(*root));
          clusters_.emplace_back();
          add(queue.back(), static_cast<int32_t>(clusters_.size() - 1));
        }
      }
      search_from(queue);
      left -= std::ssize(queue);
    }
  }

  void search_from(std::vector<Node>& queue) {
    for (std::size_t next = 0; next < queue.size(); ++next) {
      const int32_t cluster = cluster_of_[queue[next]];
      for (const Node other : graph_.neighbours.row(queue[next])) {
        if (cluster_of_[other] == kNoCluster &&
            (clusters_[cluster].size + count_of(other)).fits(limit_)) {
          add(other, cluster);
          queue.push_back(other);
        }
      }
    }
  }

  // Into the cluster with room to which it has the most edges.
  void merge_tiny_clusters() {
    for (int32_t tiny = 0; tiny < std::ssize(clusters_); ++tiny) {
      if (clusters_[tiny].size.all * kTinyClusterFraction >= limit_.all) {
        continue;
      }
      std::pair<int64_t, int32_t> best = {0, kNoCluster};
      for (const auto& [other, edges] : edges_of(tiny)) {
        if ((clusters_[other].size + clusters_[tiny].size).fits(limit_)) {
          best = std::max(best, {edges, other});
        }
      }
      if (best.second != kNoCluster) {
        const NodeCluster merged = std::exchange(clusters_[tiny], {});
        for (const Node node : merged.nodes) {
          add(node, best.second);
        }
      }
    }
  }

  const Graph& graph_;
  std::vector<bool> trains_;
  NodeCount limit_;
  std::vector<int32_t> cluster_of_;
  std::vector<NodeCluster> clusters_;
};

class GreedyPlacement {
 public:
  GreedyPlacement(const Graph& graph, const Coarsening& coarse, int num_partitions)
      : coarse_(coarse),
        total_{graph.num_nodes(), std::ssize(graph.train)},
        loads_(num_partitions),
        partition_of_(coarse.clusters().size(), kNoPartition),
        cut_edges_(coarse.clusters().size()),
        placed_edges_(coarse.clusters().size()) {
    for (Node node = 0; node < graph.num_nodes(); ++node) {
      for (const Node other : graph.neighbours.row(node)) {
        cut_edges_[coarse.cluster_of(node)] += coarse.cluster_of(node) != coarse.cluster_of(other);
      }
    }
  }

  // Fills empty partitions. A cluster counts as a neighbour in its old place until it has a new
  // one.
  void place_all(const std::vector<int32_t>& order) {
    std::ranges::fill(loads_, NodeCount());
    for (const int32_t cluster : order) {
      place(cluster);
    }
  }
  int32_t partition_of(int32_t cluster) const { return partition_of_[cluster]; }

 private:
  void place(int32_t cluster) {
    const NodeCount& size = coarse_.clusters()[cluster].size;
    const std::map<int32_t, int64_t> edges = coarse_.edges_of(cluster);
    const int32_t partition = best_partition(size, neighbours_by_partition(cluster, edges));
    const int32_t old = std::exchange(partition_of_[cluster], partition);
    loads_[partition] = loads_[partition] + size;
    for (const auto& [other, count] : edges) {
      placed_edges_[other][partition] += count;
      if (old != kNoPartition) {
        placed_edges_[other][old] -= count;
      }
    }
  }

  // The cluster's edges into each partition, plus the expected number that are there after a second
  // step along a random edge.
  std::vector<double> neighbours_by_partition(int32_t cluster,
                                              const std::map<int32_t, int64_t>& edges) const {
    std::vector<double> neighbours(loads_.size());
    const auto add_edges_of = [&](int32_t from, double weight) {
      for (const auto& [partition, count] : placed_edges_[from]) {
        neighbours[partition] += weight * static_cast<double>(count);
      }
    };
    add_edges_of(cluster, 1);
    for (const auto& [other, count] : edges) {
      add_edges_of(other, static_cast<double>(count) / static_cast<double>(cut_edges_[other]));
    }
    return neighbours;
  }

  // Among equal scores, the partition with the fewest nodes of the cluster's kind.
  int32_t best_partition(const NodeCount& size, const std::vector<double>& neighbours) const {
    const auto room = [this](int64_t load, int64_t total) {
      return std::max(
          0.0, 1 - static_cast<double>(load * std::ssize(loads_)) / static_cast<double>(total));
    };
    const auto merit = [&](int32_t partition) {
      const NodeCount& load = loads_[partition];
      const bool trains = size.training > 0;
      return std::tuple(neighbours[partition] * room(load.all, total_.all) *
                            (trains ? room(load.training, total_.training) : 1),
                        trains ? -load.training : 0, -load.all);
    };
    int32_t best = 0;
    for (int32_t partition = 1; partition < std::ssize(loads_); ++partition) {
      best = merit(partition) > merit(best) ? partition : best;
    }
    return best;
  }

  const Coarsening& coarse_;
  NodeCount total_;
  std::vector<NodeCount> loads_;       // by partition
  std::vector<int32_t> partition_of_;  // by cluster
  std::vector<int64_t> cut_edges_;     // by cluster: to all other clusters
  // By cluster and partition: to the clusters that are placed there.
  std::vector<std::map<int32_t, int64_t>> placed_edges_;
};

}  // namespace

std::vector<int32_t> bgl_partitions(const Graph& graph, int num_partitions, uint64_t seed) {
  const Coarsening coarse(graph, num_partitions, RandomKey(seed).with("clusters"));
  const std::vector<NodeCluster>& clusters = coarse.clusters();
  // Those with many training nodes come first, so that small ones can even out the loads.
  std::vector<int32_t> order(clusters.size());
  std::iota(order.begin(), order.end(), 0);
  std::ranges::sort(order, {}, [&](int32_t cluster) {
    return std::tuple(-clusters[cluster].size.training, -clusters[cluster].size.all, cluster);
  });
  GreedyPlacement placement(graph, coarse, num_partitions);
  for (int pass = 0; pass < kPlacementPasses; ++pass) {
    placement.place_all(order);
  }
  std::vector<int32_t> partitions;
  for (Node node = 0; node < graph.num_nodes(); ++node) {
    partitions.push_back(placement.partition_of(coarse.cluster_of(node)));
  }
  return partitions;
}

}  // namespace millrace::gnn
