// Two-dimensional convolution and its gradients. Weights are [out channels, in channels, height,
// width]. Images are contiguous [batch, channels, height, width], or channels-last: see
// ConvStrides.
#pragma once

#include <cstdint>

#include "millrace/model/kernels/kernel.h"

namespace millrace::kernels {

struct ConvAxis {
  int64_t size = 1;  // of the input
  int64_t kernel = 1;
  int64_t stride = 1;
  int64_t padding = 0;
  int64_t dilation = 1;

  int64_t span() const { return dilation * (kernel - 1) + 1; }  // at most size + 2 * padding
  int64_t out() const { return (size + 2 * padding - span()) / stride + 1; }
};

// How a convolution is computed. Any positive block sizes are valid, and may change the rounding.
struct ConvSchedule {
  bool winograd = false;  // tells the caller which kernel to call
  // The direct method's product.
  int64_t pixel_block = 384;
  int64_t column_block = 128;  // with tiles of the default width
  int64_t depth_block = 256;
  int64_t tile_vectors = 0;      // at most; 0 is the instruction set's default
  bool depth_outermost = false;  // the order of the loops over depth and column blocks
  // Winograd's.
  int64_t tile_block = 64;  // twice as many for the weight gradient
  int64_t filter_block = 4096;
};

// For images that are [batch, height, width, channels]. The channels may be a range of those of
// wider arrays, such as one group's.
struct ConvStrides {
  int64_t input = 0;  // between pixels
  int64_t output = 0;
  int64_t weight = 0;  // between output channels; only the input gradient allows a gap
};

struct ConvShape {
  int64_t batch = 1;
  int64_t in_channels = 1;
  int64_t out_channels = 1;
  ConvAxis height;
  ConvAxis width;
  ConvSchedule schedule = {};
  ConvStrides strides = {};  // zeros for channels-first images
  int64_t groups = 1;        // the channel counts above are those of one group

  bool is_channels_last() const { return strides.input > 0; }
  int64_t weight_stride() const {
    return is_channels_last() ? strides.weight : in_channels * taps();
  }
  // The floats between samples.
  int64_t in_image() const {
    return in_pixels() * (is_channels_last() ? strides.input : in_channels);
  }
  int64_t out_image() const {
    return out_pixels() * (is_channels_last() ? strides.output : out_channels);
  }
  int64_t taps() const { return height.kernel * width.kernel; }
  int64_t in_pixels() const { return height.size * width.size; }
  int64_t out_pixels() const { return height.out() * width.out(); }
};

// With the strides of dense channels-last images.
ConvShape with_channels_last(ConvShape shape);

// From input, weight and bias, which may be null.
using ConvForward = void(const ConvShape& shape, const float* input, const float* weight,
                         const float* bias, float* output);
using ConvInputGradient = void(const ConvShape& shape, const float* gradient, const float* weight,
                               float* input_gradient);
// Adds to `sum`.
using ConvWeightGradient = void(const ConvShape& shape, const float* input, const float* gradient,
                                float* sum);

// These and Winograd's compute one group.
MILLRACE_KERNEL(direct_forward, ConvForward);
MILLRACE_KERNEL(direct_input_gradient, ConvInputGradient);
MILLRACE_KERNEL(direct_weight_gradient, ConvWeightGradient);

// Only for 3 x 3 and 5 x 5 kernels without stride or dilation.
bool winograd_applies(const ConvShape& shape);
// Whether it applies and is expected to be faster than the direct method.
bool winograd_is_faster(const ConvShape& shape);
MILLRACE_KERNEL(winograd_forward, ConvForward);
MILLRACE_KERNEL(winograd_input_gradient, ConvInputGradient);
MILLRACE_KERNEL(winograd_weight_gradient, ConvWeightGradient);

// All groups at once, for channels-last images whose groups have 1, 2, 4 or 8 channels on both
// sides.
bool depthwise_applies(const ConvShape& shape);
MILLRACE_KERNEL(depthwise_forward, ConvForward);
MILLRACE_KERNEL(depthwise_input_gradient, ConvInputGradient);
MILLRACE_KERNEL(depthwise_weight_gradient, ConvWeightGradient);

// to[j][i] = from[i][j], both contiguous. It changes an image's layout.
MILLRACE_KERNEL(transpose_image, void(const float* from, int64_t rows, int64_t columns, float* to));

}  // namespace millrace::kernels
