#include "millrace/model/ops/cpu/images.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/empty_strided.h>

#include <algorithm>
#include <bit>

#include "millrace/model/intra_op.h"
#include "millrace/model/kernels/convolution.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::internal {
namespace {

std::vector<int64_t> channels_last_strides(at::IntArrayRef sizes) {
  std::vector<int64_t> strides(sizes.size(), 1);
  strides[0] = sizes[1];
  for (std::size_t dim = sizes.size() - 1; dim >= 2; --dim) {
    strides[dim] = strides[0];
    strides[0] *= sizes[dim];
  }
  return strides;
}

// Each sample of `from` lies in memory as a matrix with that many rows.
at::Tensor transpose_samples(const at::Tensor& from, int64_t rows, at::Tensor to) {
  const int64_t sample = from.numel() / from.size(0);
  const float* source = from.const_data_ptr<float>();
  float* target = to.data_ptr<float>();
  parallel_ranges(from.size(0), sample, [&](int64_t begin, int64_t end) {
    for (int64_t n = begin; n < end; ++n) {
      kernels::transpose_image(source + n * sample, rows, sample / rows, target + n * sample);
    }
  });
  return to;
}

}  // namespace

bool is_float_image(const at::Tensor& tensor) {
  return is_cpu_float(tensor) && tensor.dim() >= 2 && tensor.dim() <= 4;
}

bool is_channels_last(const at::Tensor& tensor) {
  if (!is_float_image(tensor)) {
    return false;
  }
  const std::vector<int64_t> strides = channels_last_strides(tensor.sizes());
  for (int64_t dim = 0; dim < tensor.dim(); ++dim) {
    if (tensor.size(dim) > 1 && tensor.stride(dim) != strides[dim]) {
      return false;
    }
  }
  return true;
}

bool is_device_image(const at::Tensor& tensor) {
  return tensor.defined() && !tensor.is_cpu() && tensor.dim() == 4;
}

at::Tensor to_channels_last(const at::Tensor& tensor) {
  if (!is_float_image(tensor)) {
    return is_device_image(tensor) ? tensor.contiguous(at::MemoryFormat::ChannelsLast) : tensor;
  }
  if (is_channels_last(tensor)) {  // operators also go by the strides of dimensions of size 1
    const std::vector<int64_t> strides = channels_last_strides(tensor.sizes());
    return tensor.strides().equals(strides) ? tensor : tensor.as_strided(tensor.sizes(), strides);
  }
  const at::Tensor result = empty_channels_last(tensor.sizes());
  return tensor.is_contiguous() ? transpose_samples(tensor, tensor.size(1), result)
                                : result.copy_(tensor);
}

at::Tensor to_channels_first(const at::Tensor& tensor) {
  if (!tensor.defined() || tensor.is_contiguous()) {
    return tensor;
  }
  if (!is_channels_last(tensor)) {
    return tensor.contiguous();
  }
  return transpose_samples(tensor, tensor.numel() / tensor.size(0) / tensor.size(1),
                           at::empty(tensor.sizes(), at::kFloat));
}

at::Tensor empty_channels_last(at::IntArrayRef sizes) {
  return at::empty_strided(sizes, channels_last_strides(sizes), at::kFloat);
}

PixelBlocks::PixelBlocks(const at::Tensor& image, bool per_sample)
    : channels(image.size(1)),
      sets(per_sample ? image.size(0) : 1),
      pixels(image.numel() / channels / sets) {
  constexpr int64_t kLeastPixels = 48;
  constexpr int64_t kMostBlocks = 32;
  const int64_t wanted = std::max<int64_t>(1, std::min(pixels / kLeastPixels, kMostBlocks / sets));
  per_set = static_cast<int64_t>(std::bit_floor(static_cast<uint64_t>(wanted)));
}

PixelBlock PixelBlocks::operator[](int64_t index) const {
  const int64_t first = pixels * index / per_set;
  return {
      index, index / per_set, first * channels, {pixels * (index + 1) / per_set - first, channels}};
}

void PixelBlocks::for_each(const std::function<void(const PixelBlock&)>& visit) const {
  parallel_ranges(count(), pixels / per_set * channels, [&](int64_t begin, int64_t end) {
    for (int64_t index = begin; index < end; ++index) {
      visit((*this)[index]);
    }
  });
}

std::vector<double> PixelBlocks::sum_by_set(const std::vector<double>& by_block) const {
  std::vector<double> sums(sets * channels);
  for (int64_t index = 0; index < count(); ++index) {
    double* sum = &sums[index / per_set * channels];
    std::transform(sum, sum + channels, &by_block[index * channels], sum, std::plus());
  }
  return sums;
}

at::Tensor sum_pixels(const at::Tensor& a, const at::Tensor& b, bool per_sample) {
  const PixelBlocks blocks(a, per_sample);
  std::vector<double> sums(blocks.count() * blocks.channels);
  blocks.for_each([&](const PixelBlock& block) {
    kernels::add_pixel_sums(block.size, floats_or_null(a) + block.offset,
                            b.defined() ? floats_or_null(b) + block.offset : nullptr,
                            &sums[block.index * blocks.channels]);
  });
  at::Tensor result = at::empty({blocks.sets, blocks.channels}, at::kFloat);
  std::ranges::copy(blocks.sum_by_set(sums), result.data_ptr<float>());
  return result;
}

}  // namespace millrace::internal
