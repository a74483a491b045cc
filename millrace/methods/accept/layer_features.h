// What predictors of a layer's time know of it: numbers counted from a LayerProfile's shapes and
// bytes, no time among them. For latency_model.h and device_fit.h. Pure
// functions.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/core/profile.h"
#include "millrace/methods/accept/latency_model.h"

namespace millrace::internal {

// Logarithms of FLOPs, input, output, parameters, what is kept for the backward, FLOPs a byte,
// samples, places, features and channels on both sides, kernel, shrinking; whether widths are
// multiples of 8; then from kOwnFeatures on what matters to the kind alone, and zeros: of a
// convolution stride, padding and how vectors are filled, of a pooling its window and rows, of an
// attention its heads.
constexpr std::size_t kOwnFeatures = 17;
constexpr std::size_t kLayerFeatures = kOwnFeatures + 10;
constexpr std::size_t kLogFlops = 0;
constexpr std::size_t kLogIntensity = 5;  // FLOPs a byte
std::vector<double> layer_features(const LayerProfile& layer, int64_t samples);

}  // namespace millrace::internal
