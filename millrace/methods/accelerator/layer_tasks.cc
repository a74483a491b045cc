#include "millrace/methods/accelerator/layer_tasks.h"

#include <fmt/format.h>

#include "millrace/base/error.h"

namespace millrace::accelerator {
namespace {

// Within this limit no sum of cycles overflows.
void check_countable(const std::vector<LayerShape>& layers, int64_t batch,
                     const SystolicArray& array) {
  constexpr double kMostCycles = 1e18;
  double products = 0;
  for (const LayerShape& layer : layers) {
    products += static_cast<double>(batch) * layer.multiplications();
  }
  if (3 * products * static_cast<double>(array.rows + array.columns) > kMostCycles) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{:.3g} multiplications per forward pass are too many to simulate; use "
                            "a smaller batch or model",
                            products));
  }
}

LayerTasks tasks_of_layer(const LayerShape& layer, bool needs_error, int64_t batch,
                          const SystolicArray& array) {
  const int64_t rows = batch * layer.positions();
  const int64_t channels = layer.output.channels;
  const int64_t fan_in = layer.input.channels * layer.kernel_area();
  const double element_bytes = layer.takes_spikes ? 0.125 : 4;
  const SystolicProduct forward{rows, channels, fan_in, element_bytes};
  const SystolicProduct weight_gradient{fan_in, channels, rows, element_bytes};
  // The transposed convolution.
  const int64_t inputs = batch * layer.input_elements();
  const SystolicProduct error{inputs / layer.input.channels, layer.input.channels,
                              channels * layer.kernel_area()};
  return {.forward_cycles = array.cycles(forward),
          .error_cycles = needs_error ? array.cycles(error) : 0,
          .weight_gradient_cycles = array.cycles(weight_gradient),
          .memory_bytes = array.memory_bytes(forward) + array.memory_bytes(weight_gradient) +
                          (needs_error ? array.memory_bytes(error) : 0),
          .input_bytes = element_bytes * static_cast<double>(inputs),
          .input_gradient_bytes = 4 * static_cast<double>(inputs),
          .output_gradient_bytes = 4 * static_cast<double>(rows * channels),
          .weight_bytes = 4 * static_cast<double>(fan_in * channels)};
}

}  // namespace

std::vector<LayerTasks> layer_tasks(const std::vector<LayerShape>& layers, int64_t batch,
                                    const SystolicArray& array) {
  check_countable(layers, batch, array);
  std::vector<LayerTasks> tasks;
  for (const LayerShape& layer : layers) {
    tasks.push_back(tasks_of_layer(layer, !tasks.empty(), batch, array));
  }
  return tasks;
}

}  // namespace millrace::accelerator
