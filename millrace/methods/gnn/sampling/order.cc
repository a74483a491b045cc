#include "millrace/methods/gnn/sampling/order.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"

namespace millrace::gnn {
namespace {

// The training nodes in the order of breadth-first searches from random roots. A search ends once
// it has found `limit` of them, because the later levels of a long one spread over the whole graph.
std::vector<Node> breadth_first_training_nodes(const Graph& graph, int64_t limit,
                                               const RandomKey& key) {
  std::vector<bool> trains(graph.num_nodes());
  for (const Node node : graph.train) {
    trains[node] = true;
  }
  std::vector<bool> seen(graph.num_nodes());
  std::vector<Node> found;
  std::vector<Node> queue;
  const auto visit = [&](Node node) {
    if (!seen[node]) {
      seen[node] = true;
      queue.push_back(node);
      if (trains[node]) {
        found.push_back(node);
      }
    }
  };
  for (const int64_t root : permutation(key, std::ssize(graph.train))) {
    const int64_t before = std::ssize(found);
    queue.clear();
    visit(graph.train[root]);
    for (int64_t next = 0; next < std::ssize(queue) && std::ssize(found) - before < limit; ++next) {
      std::ranges::for_each(graph.neighbours.row(queue[next]), visit);
    }
  }
  return found;
}

}  // namespace

double label_distance(const Graph& graph, std::span<const Node> order, int64_t batch) {
  const auto total = static_cast<double>(order.size());
  std::vector<int64_t> in_all(graph.num_classes);
  for (const Node node : order) {
    ++in_all[graph.labels[node]];
  }
  std::vector<int64_t> in_batch(graph.num_classes);
  double surplus = 0;  // of nodes, over their classes' shares
  while (!order.empty()) {
    const std::span<const Node> nodes = order.first(std::min(batch, std::ssize(order)));
    order = order.subspan(nodes.size());
    for (const Node node : nodes) {
      ++in_batch[graph.labels[node]];
    }
    for (const Node node : nodes) {
      const int32_t label = graph.labels[node];
      const double share = static_cast<double>(in_all[label] * std::ssize(nodes)) / total;
      surplus += std::max(0.0, static_cast<double>(std::exchange(in_batch[label], 0)) - share);
    }
  }
  return surplus / total;
}

TrainingOrder::TrainingOrder(const Graph& graph, const std::string& ordering, int64_t batch,
                             uint64_t seed, bool drop_last)
    : key_(RandomKey(seed).with("training order")),
      batch_(batch),
      nodes_per_epoch_(std::ssize(graph.train)),
      sequences_(graph.train),
      num_sequences_(std::ssize(graph.train)) {
  MILLRACE_CHECK(ordering == "proximity" || ordering == "random", ordering);
  MILLRACE_CHECK(batch >= 1 && !graph.train.empty());
  const int64_t count = std::ssize(graph.train);
  if (drop_last && count < batch) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{} training nodes do not fill a batch of {}; use a smaller batch, or "
                            "remove this key",
                            count, batch))
        .at_key("train.drop_last");
  }
  nodes_per_epoch_ -= drop_last ? count % batch : 0;
  if (ordering == "random") {
    return;
  }
  constexpr int64_t kSearchLimit = 128;
  const double bound = label_distance(graph, epoch(0), batch) + kLabelTolerance;
  sequences_ = breadth_first_training_nodes(graph, kSearchLimit, key_.with("roots"));
  num_sequences_ = 1;
  while (num_sequences_ < count && label_distance(graph, epoch(0), batch) > bound) {
    num_sequences_ = std::min(2 * num_sequences_, count);
  }
}

std::vector<Node> TrainingOrder::epoch(int64_t index) const {
  const RandomKey rotations = key_.with(index).with("rotations");
  const std::vector<int64_t> turns = permutation(key_.with(index).with("turns"), num_sequences_);
  const int64_t count = std::ssize(sequences_);
  std::vector<Node> nodes(count);
  auto last_round = nodes.end() - count % num_sequences_;
  for (int64_t turn = 0; turn < num_sequences_; ++turn) {
    const int64_t begin = turns[turn] * count / num_sequences_;
    const int64_t length = (turns[turn] + 1) * count / num_sequences_ - begin;
    const auto rotation = static_cast<int64_t>(rotations.below(turn, length));
    for (int64_t round = 0; round < length; ++round) {
      Node& place =
          round < count / num_sequences_ ? nodes[round * num_sequences_ + turn] : *last_round++;
      place = sequences_[begin + (rotation + round) % length];
    }
  }
  return nodes;
}

std::span<const Node> TrainingOrder::step_of(std::span<const Node> epoch_nodes,
                                             int64_t index) const {
  return epoch_nodes.subspan(index % steps_per_epoch() * batch_,
                             nodes_before(index + 1) - nodes_before(index));
}

std::vector<Node> TrainingOrder::step(int64_t index) const {
  const std::vector<Node> all = epoch(index / steps_per_epoch());
  const std::span<const Node> nodes = step_of(all, index);
  return {nodes.begin(), nodes.end()};
}

}  // namespace millrace::gnn
