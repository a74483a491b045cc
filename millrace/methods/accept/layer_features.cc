#include "millrace/methods/accept/layer_features.h"

#include <algorithm>
#include <cmath>

#include "millrace/base/error.h"

namespace millrace {
namespace {

constexpr double kElementBytes = 4;  // of what has no shape

double elements(const std::vector<int64_t>& shape) {
  double product = 1;
  for (const int64_t extent : shape) {
    product *= static_cast<double>(extent);
  }
  return product;
}

// The shape of one sample taken apart: an image is channels first, all else features last.
struct Extents {
  double features = 1;  // or channels
  double places = 1;    // of one sample
  double side = 1;      // of an image; else places
};

Extents extents_of(const std::vector<int64_t>& shape) {
  Extents extents;
  if (shape.empty()) {
    return extents;
  }
  const bool image = shape.size() == 3;
  extents.features = std::max<double>(1, static_cast<double>(image ? shape.front() : shape.back()));
  extents.places = std::max(1.0, elements(shape) / extents.features);
  extents.side = image ? std::max<double>(1, static_cast<double>(shape.back())) : extents.places;
  return extents;
}

// Weights of a product, not scales and shifts.
bool multiplies(const LayerProfile& layer) {
  return layer.kind == "linear" || layer.kind == "conv2d" || layer.kind == "lstm";
}

double output_elements(const LayerProfile& layer, int64_t samples) {
  return layer.output_shape.empty() ? static_cast<double>(layer.output_bytes) / kElementBytes
                                    : static_cast<double>(samples) * elements(layer.output_shape);
}

double input_elements(const LayerProfile& layer, int64_t samples) {
  return layer.input_shape.empty() ? output_elements(layer, samples)
                                   : static_cast<double>(samples) * elements(layer.input_shape);
}

bool is_multiple(double value, int64_t of) { return static_cast<int64_t>(value) % of == 0; }

// The logarithm of what rounding up to whole vectors of so many adds to a width.
double log_rounding(double width, double vector) {
  return std::log(std::ceil(width / vector) * vector / width);
}

// Of a window that moves over an image, as far as both sides' extents tell.
struct Moves {
  double stride = 1;
  bool padded = false;
};

// The smallest stride that explains them, and of two the one with padding.
Moves moves_of(double in_side, double out_side, double kernel) {
  constexpr int kMostStride = 4;
  for (int stride = 1; stride <= kMostStride; ++stride) {
    for (const double padding : {std::floor(kernel / 2), 0.0}) {
      const double room = in_side + 2 * padding - kernel;
      if (room >= 0 && std::floor(room / stride) + 1 == out_side) {
        return {static_cast<double>(stride), padding > 0};
      }
    }
  }
  return {std::max(1.0, in_side / out_side), false};
}

// How well vectors and blocks of channels are filled, and which kernel the library has for it.
std::vector<double> of_convolution(const Extents& in, const Extents& out, double kernel) {
  const Moves moves = moves_of(in.side, out.side, kernel);
  return {
      std::log(moves.stride),        moves.padded ? 1.0 : 0.0,
      log_rounding(in.features, 16), log_rounding(out.features, 16),
      log_rounding(in.features, 8),  log_rounding(out.features, 8),
      in.features <= 3 ? 1.0 : 0.0,  std::log(out.side),
      log_rounding(out.side, 4),     kernel == 1 && moves.stride == 1 ? 1.0 : 0.0,
  };
}

// The window's extent, from what is compared for an output; and whether rows are long enough for
// the vectors that windows of 2 have (model/internal/pool_kernels.cc).
std::vector<double> of_pooling(const LayerProfile& layer, int64_t samples, double flops) {
  const double window =
      std::max(1.0, std::round(std::sqrt(flops / output_elements(layer, samples))));
  const double row = extents_of(layer.output_shape).side;
  return {std::log(window), window == 2 && row >= 4 ? 1.0 : 0.0, std::log(row)};
}

// Heads, whose FLOPs are T^2 each beside 4 T^2 width of all; and their width.
std::vector<double> of_attention(const LayerProfile& layer, int64_t samples, double flops,
                                 double width) {
  const auto length =
      layer.input_shape.empty() ? 1.0 : static_cast<double>(layer.input_shape.front());
  const double heads = std::clamp(
      std::round(flops / (static_cast<double>(samples) * length * length) - 4 * width), 1.0, width);
  return {std::log(heads), std::log(width / heads)};
}

}  // namespace

double pass_flops(const LayerProfile& layer, int64_t samples, LayerPass pass) {
  const double own = pass == LayerPass::kForward         ? layer.forward_flops
                     : pass == LayerPass::kInputGradient ? layer.input_gradient_flops
                                                         : layer.weight_gradient_flops;
  if (own > 0) {
    return own;
  }
  if (multiplies(layer)) {
    const double places = static_cast<double>(samples) * extents_of(layer.output_shape).places;
    return 2 * places * static_cast<double>(layer.parameter_bytes) / kElementBytes;
  }
  return std::max({1.0, input_elements(layer, samples), output_elements(layer, samples)});
}

double pass_bytes(const LayerProfile& layer, int64_t samples) {
  return kElementBytes * (input_elements(layer, samples) + output_elements(layer, samples)) +
         static_cast<double>(layer.parameter_bytes);
}

namespace internal {

std::vector<double> layer_features(const LayerProfile& layer, int64_t samples) {
  const Extents in = extents_of(layer.input_shape);
  const Extents out = extents_of(layer.output_shape);
  const double flops = pass_flops(layer, samples, LayerPass::kForward);
  const double kernel =
      layer.weight_shape.size() == 4 ? static_cast<double>(layer.weight_shape[2]) : 1.0;
  std::vector<double> features = {
      std::log(flops),
      std::log(std::max(1.0, input_elements(layer, samples))),
      std::log(std::max(1.0, output_elements(layer, samples))),
      std::log1p(static_cast<double>(layer.parameter_bytes)),
      std::log1p(static_cast<double>(layer.stash_bytes)),
      std::log(flops / std::max(1.0, pass_bytes(layer, samples))),
      std::log(static_cast<double>(samples)),
      std::log(static_cast<double>(samples) * out.places),
      std::log(in.places),
      std::log(in.features),
      std::log(out.features),
      std::log(kernel),
      std::log(in.side / out.side),
      std::log(in.features * kernel * kernel),
      is_multiple(in.features, 8) ? 1.0 : 0.0,
      is_multiple(out.features, 8) ? 1.0 : 0.0,
      is_multiple(in.side, 8) ? 1.0 : 0.0,
  };
  const std::vector<double> own = layer.kind == "conv2d"       ? of_convolution(in, out, kernel)
                                  : layer.kind == "max_pool2d" ? of_pooling(layer, samples, flops)
                                  : layer.kind == "attention"
                                      ? of_attention(layer, samples, flops, out.features)
                                      : std::vector<double>();
  features.insert(features.end(), own.begin(), own.end());
  MILLRACE_CHECK(features.size() <= kLayerFeatures);
  features.resize(kLayerFeatures, 0.0);
  return features;
}

}  // namespace internal
}  // namespace millrace
