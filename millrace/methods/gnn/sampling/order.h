// TrainingOrder: which training nodes each step takes. It does not depend on the number of replicas
// or microbatches. Const methods are thread-safe.
//
// Ordering "proximity" is BGL's (Liu et al., NSDI 2023): steps take nodes round robin from several
// breadth-first sequences, so consecutive steps share neighbours. Each epoch rotates every sequence
// at random. The limit on a search and the bound on the label distance are Millrace's own.
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "millrace/base/random.h"
#include "millrace/methods/gnn/graph.h"

namespace millrace::gnn {

// The total variation distance between a batch's labels and those of all of `order`, averaged over
// the batches by their sizes.
double label_distance(const Graph& graph, std::span<const Node> order, int64_t batch);

class TrainingOrder {
 public:
  // "proximity" uses the fewest sequences, a power of two, whose label_distance() exceeds that of a
  // random order by no more than this.
  static constexpr double kLabelTolerance = 0.05;

  // `ordering` is "proximity" or "random". Throws Error(kInvalidArgument) if `drop_last` leaves no
  // step.
  TrainingOrder(const Graph& graph, const std::string& ordering, int64_t batch, uint64_t seed,
                bool drop_last = false);

  // A random order has one sequence per node.
  int64_t num_sequences() const { return num_sequences_; }
  int64_t steps_per_epoch() const { return (nodes_per_epoch_ + batch_ - 1) / batch_; }
  // Steps count through all epochs.
  int64_t nodes_before(int64_t step) const {
    return step / steps_per_epoch() * nodes_per_epoch_ + step % steps_per_epoch() * batch_;
  }

  // A permutation of the training nodes.
  std::vector<Node> epoch(int64_t index) const;
  // A step's part of its epoch.
  std::span<const Node> step_of(std::span<const Node> epoch_nodes, int64_t index) const;
  // The same at the cost of epoch().
  std::vector<Node> step(int64_t index) const;

 private:
  RandomKey key_;
  int64_t batch_;
  int64_t nodes_per_epoch_;
  std::vector<Node> sequences_;  // one after another; their lengths differ by at most 1
  int64_t num_sequences_;
};

}  // namespace millrace::gnn
