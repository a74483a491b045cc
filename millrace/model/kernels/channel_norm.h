// The passes of batch norm and group norm over channels-last images, with the activation and the
// residual that follow. A result may overwrite an operand.
#pragma once

#include <cstdint>

#include "millrace/model/kernels/kernel.h"

namespace millrace::kernels {

// The size of contiguous [pixels, channels] arrays. Both are positive.
struct PixelRows {
  int64_t pixels = 0;
  int64_t channels = 0;
};

// (x - mean) * scale + shift, with one of each per channel.
struct ChannelAffine {
  const float* mean;
  const float* scale;
  const float* shift;
};

enum class NormActivationKind { kNone, kRelu, kHardtanh, kLeakyRelu, kHardswish, kSilu, kGelu };

struct NormActivation {
  NormActivationKind kind = NormActivationKind::kNone;
  float low = 0;  // hardtanh's, or the slope of leaky ReLU
  float high = 0;
};

// Each channel's mean, and its sum of squared deviations. A large mean costs no digits.
MILLRACE_KERNEL(pixel_moments,
                void(PixelRows size, const float* input, double* means, double* squares));

// Adds each channel's sum of a * b to `sums`, or of a if `b` is null.
MILLRACE_KERNEL(add_pixel_sums, void(PixelRows size, const float* a, const float* b, double* sums));

// activation(affine(input) + residual). A residual needs kNone or kRelu, and may be null.
struct ChannelNorm {
  PixelRows size;
  const float* input;
  ChannelAffine affine;
  NormActivation activation = {};
};
MILLRACE_KERNEL(normalize_pixels,
                void(const ChannelNorm& norm, const float* residual, float* output));

struct NormGradientSums {
  const float* gradient;  // of the output
  const float* output;    // of a ReLU after a residual; null otherwise
  float* inner;           // gets the gradient before the activation, unless that is kNone
  double* sums;           // of that gradient; added to
  double* products;       // likewise, of its products with input - mean
};
MILLRACE_KERNEL(add_norm_gradient_sums,
                void(const ChannelNorm& norm, const NormGradientSums& pass));

// result = affine(input) + factors * gradient, with a factor per channel.
MILLRACE_KERNEL(norm_input_gradient, void(const ChannelNorm& norm, const float* factors,
                                          const float* gradient, float* result));

}  // namespace millrace::kernels
