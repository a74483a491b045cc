// The last remedy for a placement that lacks memory: it streams frozen weights. A streamed layer
// starts a stage. Its weights are loaded while the streamed layer before it computes, and are
// dropped afterwards (call/internal/weight_stream.h). Pure functions.
#pragma once

#include <vector>

#include "millrace/planning/planner/placement/layer_placement.h"

namespace millrace {

struct StreamingOptions {
  // By device: the bytes up to which layers stay resident on a device that streams.
  std::vector<double> resident_limits;
  // Whether a device's last layer is the first to stay resident. Code in Python may compute where
  // a model's head is, which must not be the host of a GPU.
  bool prefers_last_layer = false;
  // Whether layers may move from a device that cannot stream to one that can.
  bool moves_layers = false;
};

// Streams on the devices that lack memory and that can stream, and chooses the microbatches and the
// recomputation again. `devices` are by layer. The result may still lack memory.
SimulatedPlan stream_weights(const PlanRequest& request, std::vector<int> devices,
                             const StreamingOptions& options);

}  // namespace millrace
