// The layer shapes of published networks.
#pragma once

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "millrace/methods/accelerator/network.h"

namespace millrace::accelerator {

struct NetworkSketch {
  NetworkSketch(const char* name, FeatureMap input) : network{name}, map(input) {}

  // Padded by half a kernel.
  NetworkSketch& conv(int64_t channels, int64_t kernel, int64_t stride = 1, int64_t groups = 1) {
    const SlidingWindow window{kernel, stride, kernel / 2};
    const FeatureMap output{channels, (map.height - 1) / stride + 1, (map.width - 1) / stride + 1};
    network.layers.push_back({.name = "layer" + std::to_string(network.layers.size()),
                              .input = map,
                              .output = output,
                              .vertical = window,
                              .horizontal = window,
                              .groups = groups,
                              .source = source});
    map = output;
    source = static_cast<int>(network.layers.size()) - 1;
    return *this;
  }
  NetworkSketch& pool(int64_t size) {
    map = {map.channels, map.height / size, map.width / size};
    return *this;
  }
  NetworkSketch& linear(int64_t channels) {
    map = {map.elements(), 1, 1};
    conv(channels, 1).network.layers.back().is_linear = true;
    return *this;
  }
  NetworkSketch& skip_from(int layer) {
    network.layers.back().skips.push_back({layer, network.layers[layer].output_elements()});
    return *this;
  }

  Network network;
  FeatureMap map;
  int source = -1;
};

inline Network vgg16_shapes() {
  NetworkSketch net("VGG-16", {3, 224, 224});
  for (const auto& [channels, count] : {std::pair{64, 2}, {128, 2}, {256, 3}, {512, 3}, {512, 3}}) {
    for (int i = 0; i < count; ++i) {
      net.conv(channels, 3);
    }
    net.pool(2);
  }
  return net.linear(4096).linear(4096).linear(1000).network;
}

inline Network resnet50_shapes() {
  NetworkSketch net("ResNet-50", {3, 224, 224});
  net.conv(64, 7, 2).pool(2);
  for (const auto& [width, count] : {std::pair{64, 3}, {128, 4}, {256, 6}, {512, 3}}) {
    for (int block = 0; block < count; ++block) {
      const int stride = block == 0 && width > 64 ? 2 : 1;
      const FeatureMap input = net.map;
      int shortcut = net.source;
      net.conv(width, 1).conv(width, 3, stride).conv(4 * width, 1);
      if (block == 0) {  // the projection comes last, and adds the block's result
        net.map = input;
        std::swap(shortcut, net.source);
        net.conv(4 * width, 1, stride);
      }
      net.skip_from(shortcut);
    }
  }
  return net.pool(7).linear(1000).network;
}

inline Network mobilenet_v1_shapes() {
  NetworkSketch net("MobileNet", {3, 224, 224});
  net.conv(32, 3, 2);
  for (const int channels : {64, 128, 128, 256, 256, 512, 512, 512, 512, 512, 512, 1024, 1024}) {
    const int stride = channels > 64 && channels > net.map.channels ? 2 : 1;
    net.conv(net.map.channels, 3, stride, net.map.channels).conv(channels, 1);
  }
  return net.pool(7).linear(1000).network;
}

inline Network mobilenet_v2_shapes() {
  NetworkSketch net("MobileNetV2", {3, 224, 224});
  net.conv(32, 3, 2).conv(32, 3, 1, 32).conv(16, 1);
  for (const int channels : {24, 24, 32, 32, 32, 64, 64, 64, 64, 96, 96, 96, 160, 160, 160, 320}) {
    const bool residual = channels == net.map.channels;
    const int stride = residual || channels == 96 || channels == 320 ? 1 : 2;
    const int64_t hidden = 6 * net.map.channels;
    const int input = net.source;
    net.conv(hidden, 1).conv(hidden, 3, stride, hidden).conv(channels, 1);
    if (residual) {
      net.skip_from(input);
    }
  }
  return net.conv(1280, 1).pool(7).linear(1000).network;
}

// Version 1.1.
inline Network squeezenet_shapes() {
  NetworkSketch net("SqueezeNet", {3, 222, 222});
  net.conv(64, 3, 2);
  for (const int squeezed : {16, 32, 48, 64}) {
    net.pool(squeezed < 64 ? 2 : 1);
    for (int fire = 0; fire < 2; ++fire) {
      net.conv(squeezed, 1).conv(4 * squeezed, 1);
      const int pointwise = net.source--;
      net.map.channels = squeezed;
      net.conv(4 * squeezed, 3).skip_from(pointwise).map.channels *= 2;
    }
  }
  return net.conv(1000, 1).network;
}

inline std::vector<Network> published_networks() {
  return {vgg16_shapes(), resnet50_shapes(), squeezenet_shapes(), mobilenet_v1_shapes(),
          mobilenet_v2_shapes()};
}

}  // namespace millrace::accelerator
