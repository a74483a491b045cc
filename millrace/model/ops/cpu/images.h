// Tensors as the channels-last arrays of the kernels. An image is [batch, channels] and at most two
// more dimensions. Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>

#include <functional>
#include <vector>

#include "millrace/model/kernels/channel_norm.h"

namespace millrace::internal {

// Whether it is an image of float32 on the CPU.
bool is_float_image(const at::Tensor& tensor);
// Whether it is a dense channels-last image of float32 on the CPU.
bool is_channels_last(const at::Tensor& tensor);
// Whether it has four dimensions and is on a device, in any dtype.
bool is_device_image(const at::Tensor& tensor);
// Copies an image of either kind unless it is channels-last. Returns other tensors as they are.
at::Tensor to_channels_last(const at::Tensor& tensor);
// Like contiguous(), but faster for channels-last images. The tensor may be undefined.
at::Tensor to_channels_first(const at::Tensor& tensor);
at::Tensor empty_channels_last(at::IntArrayRef sizes);

struct PixelBlock {
  int64_t index;
  int64_t set;
  int64_t offset;  // in floats
  kernels::PixelRows size;
};

// Cuts a channels-last image into blocks for the threads. A set is the pixels that are summed
// together: one sample's, or all. The blocks depend only on the shape, so sums do too.
struct PixelBlocks {
  PixelBlocks(const at::Tensor& image, bool per_sample);

  int64_t count() const { return sets * per_set; }
  PixelBlock operator[](int64_t index) const;
  void for_each(const std::function<void(const PixelBlock&)>& visit) const;
  // From [blocks, channels] to [sets, channels].
  std::vector<double> sum_by_set(const std::vector<double>& by_block) const;

  int64_t channels;
  int64_t sets;
  int64_t pixels;  // of a set
  int64_t per_set;
};

// [sets, channels]: the sums of a * b, or of a if `b` is undefined. Both are channels-last.
at::Tensor sum_pixels(const at::Tensor& a, const at::Tensor& b, bool per_sample);

}  // namespace millrace::internal
