// Maps the training tasks of a chain of layers to processors, in simulation. Source: SpikePipe
// (Sanjeet, Sahoo, Parhi, 2024). Moving an error task to the previous layer's processor follows
// LayerPipe (Unnikrishnan, Parhi, 2021). The search is our reconstruction.
#pragma once

#include <limits>
#include <vector>

#include "millrace/methods/accelerator/layer_tasks.h"
#include "millrace/methods/accelerator/pipeline_period.h"

namespace millrace::accelerator {

// The baseline: all tasks of a layer on one processor, with the best possible stage boundaries.
// Both functions need at least one layer and one processor.
TaskMapping map_whole_layers(const std::vector<LayerTasks>& layers, int processors);

// Weight gradients may run on any processor, and the error task of a stage's first layer on the
// previous stage. Seeks the shortest period, then the least traffic, among the mappings whose
// extra_traffic() is at most `traffic_limit`, which is 0 or more. Never slower than the baseline.
TaskMapping map_spikepipe(const std::vector<LayerTasks>& layers, int processors,
                          double traffic_limit = std::numeric_limits<double>::infinity());

// The bytes that `mapping` adds, as a fraction of the baseline's memory and link traffic.
double extra_traffic(const std::vector<LayerTasks>& layers, const TaskMapping& baseline,
                     const TaskMapping& mapping);

}  // namespace millrace::accelerator
