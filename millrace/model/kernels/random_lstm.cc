#include "millrace/model/kernels/random_lstm.h"

#include <cmath>
#include <memory>

namespace millrace::kernels {

RandomLstm::RandomLstm(const LstmSize& size, uint64_t seed)
    : Lstm{size.steps, size.batch}, key_(seed) {
  layers.push_back(new_layer(size.inputs, size.hidden));
  layers.back().input = uniform(steps * batch * size.inputs);
  while (std::ssize(layers) < size.layers) {
    LstmLayer layer = new_layer(size.hidden, size.hidden);
    layer.input = layers.back().states;
    layers.back().gradients.states = layer.gradients.input;
    layers.push_back(layer);
  }
  layers.back().gradients.states = uniform(steps * batch * size.hidden);
}

LstmLayer RandomLstm::new_layer(int64_t inputs, int64_t hidden) {
  const double bound = 1 / std::sqrt(static_cast<double>(hidden));
  const int64_t units = batch * hidden;
  return {.inputs = inputs,
          .hidden = hidden,
          .weight_input = uniform(4 * hidden * inputs, bound),
          .weight_hidden = uniform(4 * hidden * hidden, bound),
          .bias = uniform(4 * hidden, bound),
          .initial_state = uniform(units),
          .initial_cell = uniform(units),
          .gates = zeros(4 * steps * units),
          .cells = zeros(steps * units),
          .states = zeros(steps * units),
          .gradients = {.final_cell = uniform(units),
                        .gates = zeros(4 * steps * units),
                        .input = zeros(steps * batch * inputs),
                        .initial_state = zeros(units),
                        .initial_cell = zeros(units),
                        .weight_input = zeros(4 * hidden * inputs),
                        .weight_hidden = zeros(4 * hidden * hidden),
                        .bias = zeros(4 * hidden)}};
}

// Starts on a cache line, as a tensor does.
float* RandomLstm::zeros(int64_t count) {
  constexpr std::size_t kLineBytes = 64;
  std::vector<float>& array = arrays_.emplace_back(count + kLineBytes / sizeof(float));
  void* start = array.data();
  std::size_t space = array.size() * sizeof(float);
  return static_cast<float*>(std::align(kLineBytes, count * sizeof(float), start, space));
}

float* RandomLstm::uniform(int64_t count, double bound) {
  const RandomKey key = key_.with(arrays_.size());
  float* array = zeros(count);
  for (int64_t i = 0; i < count; ++i) {
    array[i] = static_cast<float>(bound * (2 * key.uniform(i) - 1));
  }
  return array;
}

}  // namespace millrace::kernels
