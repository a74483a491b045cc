// What the parts of a split operator compute and send, as model/transforms/tiled_layer runs them.
// Pure functions.
#pragma once

#include <vector>

#include "millrace/methods/flexflow/soap.h"

namespace millrace::internal {

// Of the largest part.
struct TaskCost {
  struct Seconds {
    double compute_s = 0;  // on a device of speed 1
    double messages_s = 0;
    double total_s() const { return compute_s + messages_s; }
  };
  Seconds forward;          // gathers its channels, and an output that leaves the stage
  Seconds input_gradient;   // sums over its channels, and gathers a gradient that leaves the stage
  Seconds weight_gradient;  // sums over the holders of its weights
  int shards = 1;           // of the weights
};

TaskCost task_cost(const SoapProblem& problem, int op, const Configuration& configuration);

// What a tile of the consumer reads of a tile of the producer, including its halo.
struct TileOverlap {
  int producer = 0;
  int consumer = 0;
  double bytes = 0;
};

std::vector<TileOverlap> tile_overlaps(const SoapProblem& problem, SoapEdge edge,
                                       const Strategy& strategy);

}  // namespace millrace::internal
