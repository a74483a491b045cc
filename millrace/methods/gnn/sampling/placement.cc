#include "millrace/methods/gnn/sampling/placement.h"

#include <algorithm>

#include "millrace/base/error.h"
#include "millrace/base/random.h"
#include "millrace/methods/gnn/layout.h"
#include "millrace/methods/gnn/sampling/partitioner.h"

namespace millrace::gnn {

std::vector<int32_t> place_nodes(const Graph& graph, const std::string& partitioner,
                                 int num_partitions, uint64_t seed) {
  MILLRACE_CHECK(partitioner == "bgl" || partitioner == "metis" || partitioner == "random",
                 partitioner);
  if (num_partitions == 1) {
    return std::vector<int32_t>(graph.num_nodes());
  }
  if (partitioner == "bgl") {
    return bgl_partitions(graph, num_partitions, seed);
  }
  if (partitioner == "metis") {
    return divide(graph.neighbours, num_partitions, 1, seed).part;
  }
  std::vector<int32_t> owners;
  for (const int64_t place : permutation(RandomKey(seed).with("placement"), graph.num_nodes())) {
    owners.push_back(static_cast<int32_t>(place % num_partitions));
  }
  return owners;
}

double training_imbalance(const Graph& graph, std::span<const int32_t> owners, int num_partitions) {
  std::vector<double> shares(num_partitions);
  for (const Node node : graph.train) {
    shares[owners[node]] += num_partitions / static_cast<double>(graph.train.size());
  }
  return std::max(std::ranges::max(shares) - 1, 1 - std::ranges::min(shares));
}

std::vector<std::vector<Node>> split_step(std::span<const Node> nodes,
                                          std::span<const int32_t> owners, int replicas,
                                          int microbatches) {
  const auto even_share = [](int64_t total, int64_t shares, int64_t index) {
    return total / shares + (index < total % shares ? 1 : 0);
  };
  std::vector<std::vector<Node>> of_replica(replicas);
  const auto has_room = [&](int replica) {
    return std::ssize(of_replica[replica]) < even_share(std::ssize(nodes), replicas, replica);
  };
  std::vector<Node> surplus;
  for (const Node node : nodes) {
    (has_room(owners[node]) ? of_replica[owners[node]] : surplus).push_back(node);
  }
  std::vector<std::vector<Node>> parts(int64_t{replicas} * microbatches);
  auto spare = surplus.begin();
  for (int replica = 0; replica < replicas; ++replica) {
    std::vector<Node>& own = of_replica[replica];
    while (has_room(replica)) {
      own.push_back(*spare++);
    }
    auto next = own.begin();
    for (int k = 0; k < microbatches; ++k) {
      const int64_t size = even_share(std::ssize(own), microbatches, k);
      parts[k * replicas + replica].assign(next, next + size);
      next += size;
    }
  }
  return parts;
}

}  // namespace millrace::gnn
