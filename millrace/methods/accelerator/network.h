// The shapes of a model's convolutions and linear layers, which simulated accelerators map.
// Sizes are those of one sample. Other operators, such as pooling, normalization and sums, act on
// results as they leave a layer, and take no time.
#pragma once

#include <cstdint>
#include <set>
#include <string>
#include <vector>

namespace millrace::accelerator {

// The positions of a linear layer, such as tokens, are its rows.
struct FeatureMap {
  int64_t channels = 1;
  int64_t height = 1;
  int64_t width = 1;

  int64_t elements() const { return channels * height * width; }
  bool operator==(const FeatureMap&) const = default;
};

// A convolution along one dimension.
struct SlidingWindow {
  int64_t size = 1;
  int64_t stride = 1;
  int64_t padding = 0;
  int64_t dilation = 1;

  int64_t span() const { return dilation * (size - 1) + 1; }
};

// The result of an earlier layer that is added or joined to a layer's own.
struct SkipInput {
  int source = 0;
  int64_t elements = 0;
};

struct LayerShape {
  std::string name;
  FeatureMap input{};
  FeatureMap output{};
  SlidingWindow vertical{};
  SlidingWindow horizontal{};
  int64_t groups = 1;
  int64_t images = 1;  // feature maps per sample, such as time steps
  int source = -1;     // the layer that makes its input; -1 for the model's input
  std::vector<SkipInput> skips{};
  bool is_linear = false;
  bool needs_whole_input = false;  // an operator before it mixes all positions, as attention does
  bool takes_spikes = false;       // an input element is one bit

  // A kernel is the weights between one input channel and one output channel.
  int64_t kernels() const { return input.channels / groups * output.channels; }
  int64_t kernel_area() const { return vertical.size * horizontal.size; }
  int64_t weights() const { return kernels() * kernel_area(); }
  int64_t positions() const { return images * output.height * output.width; }
  int64_t input_elements() const { return images * input.elements(); }
  int64_t output_elements() const { return images * output.elements(); }
  // Of a forward pass.
  double multiplications() const {
    return static_cast<double>(weights()) * static_cast<double>(positions());
  }
  // The share of an input feature map that one output row depends on.
  double window_share() const;
};

// A tensor on its way between two layers.
struct NetworkEdge {
  int from = 0;  // -1 for the model's input
  int to = 0;    // the number of layers for the model's output
  int64_t elements = 0;
};

struct Network {
  std::string name;
  std::vector<LayerShape> layers{};  // at least one; each comes after its source and its skips
  // Operators with matrix products that `layers` lacks, such as attention.
  std::set<std::string> uncounted{};

  std::vector<NetworkEdge> edges() const;
};

}  // namespace millrace::accelerator
