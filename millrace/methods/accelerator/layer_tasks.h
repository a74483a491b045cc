// The three training tasks of a layer, and their cost on a systolic array.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/methods/accelerator/network.h"
#include "millrace/methods/accelerator/systolic_array.h"

namespace millrace::accelerator {

// For one minibatch.
struct LayerTasks {
  int64_t forward_cycles = 0;
  int64_t error_cycles = 0;  // for the input gradient, which the first layer does not need
  int64_t weight_gradient_cycles = 0;
  double memory_bytes = 0;  // of all three tasks
  // The tensors that may cross a link.
  double input_bytes = 0;
  double input_gradient_bytes = 0;
  double output_gradient_bytes = 0;
  double weight_bytes = 0;  // or those of their gradient
};

// The layers form a chain, and have one group each. Elements other than spikes are float32.
// Throws Error(kInvalidArgument) if there are too many operations to count.
std::vector<LayerTasks> layer_tasks(const std::vector<LayerShape>& layers, int64_t batch,
                                    const SystolicArray& array);

}  // namespace millrace::accelerator
