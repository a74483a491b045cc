// Operators on channels-last images for global pooling, squeeze-and-excitation and upsampling.
#include <ATen/ops/add.h>

#include <algorithm>
#include <optional>
#include <vector>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ops/cpu/images.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::internal {
namespace {

Tensors channels_last_kernel(const KernelCall& call) { return {to_channels_last(call.tensor(0))}; }

// Whether `dims` are those of a channels-last image's pixels and, unless `per_sample`, its batch.
bool reduces_pixels(const at::Tensor& image, const c10::IValue& dims, bool per_sample) {
  if (!is_channels_last(image) || image.is_contiguous() || !dims.isList()) {
    return false;
  }
  std::vector<int64_t> given = dims.toIntVector();
  for (int64_t& dim : given) {
    dim += dim < 0 ? image.dim() : 0;
  }
  std::vector<int64_t> expected(per_sample ? 0 : 1, 0);
  for (int64_t dim = 2; dim < image.dim(); ++dim) {
    expected.push_back(dim);
  }
  return std::ranges::is_permutation(given, expected);
}

at::Tensor with_pixel_dims(const at::Tensor& sums, const at::Tensor& image) {
  std::vector<int64_t> sizes = sums.sizes().vec();
  sizes.resize(image.dim(), 1);
  return sums.view(sizes);
}

bool accepts_pixel_mean(const KernelCall& call) {
  return call.arguments[3].isNone() &&
         reduces_pixels(call.tensor(0), call.arguments[1], /*per_sample=*/true);
}

Tensors pixel_mean_kernel(const KernelCall& call) {
  const at::Tensor& image = call.tensor(0);
  const at::Tensor means = sum_pixels(image, {}, /*per_sample=*/true);
  means.div_(image.numel() / means.numel());
  return {call.arguments[2].toBool() ? with_pixel_dims(means, image) : means};
}

Tensors product_sum_kernel(const KernelCall& call) {
  const at::Tensor& a = call.tensor(0);
  const at::Tensor& b = call.tensor(1);
  for (const bool per_sample : {true, false}) {
    if (is_channels_last(b) && a.is_same_size(b) &&
        reduces_pixels(a, call.arguments[2], per_sample)) {
      return {with_pixel_dims(sum_pixels(a, b, per_sample), a)};
    }
  }
  return {a.mul(b).sum(call.arguments[2].toIntVector(), /*keepdim=*/true)};
}

// Contiguous [batch, channels] if the operand is the same for all pixels of the image.
at::Tensor per_channel_operand(const at::Tensor& operand, const at::Tensor& image) {
  if (!is_cpu_float(operand, image.dim()) ||
      operand.sizes().slice(0, 2) != image.sizes().slice(0, 2)) {
    return {};
  }
  for (int64_t dim = 2; dim < image.dim(); ++dim) {
    if (operand.size(dim) != 1 &&
        (operand.size(dim) != image.size(dim) || operand.stride(dim) != 0)) {
      return {};
    }
  }
  return operand.as_strided(operand.sizes().slice(0, 2), operand.strides().slice(0, 2))
      .contiguous();
}

Tensors scale_shift_kernel(const KernelCall& call) {
  const at::Tensor& image = call.tensor(0);
  const bool fits = is_channels_last(image) && !image.is_contiguous();
  const at::Tensor scale = fits ? per_channel_operand(call.tensor(1), image) : at::Tensor();
  const at::Tensor shift = fits ? per_channel_operand(call.tensor(2), image) : at::Tensor();
  if (!scale.defined() || !shift.defined()) {
    return {at::add(image.mul(call.tensor(1)), call.tensor(2))};
  }
  const at::Tensor result = is_exclusive_dense(image) ? image : empty_channels_last(image.sizes());
  float* to = result.data_ptr<float>();
  const std::vector<float> zeros(image.size(1));
  PixelBlocks(image, /*per_sample=*/true).for_each([&](const PixelBlock& block) {
    const int64_t row = block.set * block.size.channels;
    kernels::normalize_pixels(
        {block.size,
         floats_or_null(image) + block.offset,
         {zeros.data(), floats_or_null(scale) + row, floats_or_null(shift) + row}},
        nullptr, to + block.offset);
  });
  return {result};
}

// Interpolation is traced as image[:, :, rows[:, None], columns].
struct PixelGrid {
  at::IntArrayRef rows;
  at::IntArrayRef columns;

  std::vector<int64_t> sizes(const at::Tensor& image) const {
    return {image.size(0), image.size(1), std::ssize(rows), std::ssize(columns)};
  }

  // Calls visit(offset in the image, offset in the selection), in order within a sample.
  template <typename Visit>
  void for_each(const at::Tensor& image, const at::Tensor& selection, Visit visit) const {
    const at::IntArrayRef a = image.strides();
    const at::IntArrayRef b = selection.strides();
    parallel_ranges(image.size(0), selection.numel() / image.size(0), [&](int64_t n, int64_t end) {
      for (; n < end; ++n) {
        for (int64_t y = 0; y < std::ssize(rows); ++y) {
          for (int64_t x = 0; x < std::ssize(columns); ++x) {
            visit(n * a[0] + rows[y] * a[2] + columns[x] * a[3], n * b[0] + y * b[2] + x * b[3]);
          }
        }
      }
    });
  }
};

// Reads indices. The result is empty unless they are one contiguous column of valid ones.
at::IntArrayRef pixel_indices(const c10::IValue& given, int64_t dims, int64_t size) {
  const at::Tensor index = tensor_or_undefined(given);
  if (!index.defined() || !index.is_cpu() || index.scalar_type() != at::kLong ||
      index.dim() != dims || index.numel() != index.size(0) || !index.is_contiguous()) {
    return {};
  }
  const at::IntArrayRef all(index.const_data_ptr<int64_t>(),
                            static_cast<std::size_t>(index.numel()));
  return std::ranges::all_of(all, [size](int64_t i) { return i >= 0 && i < size; })
             ? all
             : at::IntArrayRef();
}

std::optional<PixelGrid> pixel_grid_of(const KernelCall& call) {
  const at::Tensor& image = call.tensor(0);
  const c10::ArrayRef<c10::IValue> indices = call.arguments[1].toListRef();
  if (!is_cpu_float(image, 4) || indices.size() != 4 || !indices[0].isNone() ||
      !indices[1].isNone()) {
    return std::nullopt;
  }
  const PixelGrid grid{pixel_indices(indices[2], 2, image.size(2)),
                       pixel_indices(indices[3], 1, image.size(3))};
  return grid.rows.empty() || grid.columns.empty() ? std::nullopt : std::optional(grid);
}

bool accepts_pixel_gather(const KernelCall& call) {
  return pixel_grid_of(call) && call.tensor(0).stride(1) == 1;
}

Tensors pixel_gather_kernel(const KernelCall& call) {
  const at::Tensor& image = call.tensor(0);
  const PixelGrid grid = *pixel_grid_of(call);
  const at::Tensor result = empty_channels_last(grid.sizes(image));
  const int64_t channels = image.size(1);
  const float* from = floats_or_null(image);
  float* to = result.data_ptr<float>();
  grid.for_each(image, result, [=](int64_t pixel, int64_t selected) {
    std::copy_n(from + pixel, channels, to + selected);
  });
  return {result};
}

bool accepts_pixel_scatter(const KernelCall& call) {
  const std::optional<PixelGrid> grid = pixel_grid_of(call);
  const at::Tensor& values = call.tensor(2);
  return grid && call.arguments[3].toBool() && is_cpu_float(values) &&
         values.sizes().equals(grid->sizes(call.tensor(0))) && values.stride(1) == 1;
}

Tensors pixel_scatter_kernel(const KernelCall& call) {
  const at::Tensor& image = call.tensor(0);
  const at::Tensor result = to_channels_last(is_channels_last(image) ? image.clone() : image);
  const int64_t channels = image.size(1);
  const float* from = floats_or_null(call.tensor(2));
  float* to = result.data_ptr<float>();
  pixel_grid_of(call)->for_each(result, call.tensor(2), [=](int64_t pixel, int64_t selected) {
    std::transform(to + pixel, to + pixel + channels, from + selected, to + pixel, std::plus());
  });
  return {result};
}

const InternalOperator kChannelsLastOperator("millrace::channels_last(Tensor self) -> Tensor",
                                             &channels_last_kernel);
// (self * other).sum(dim, keepdim=True)
const InternalOperator kProductSumOperator(
    "millrace::product_sum(Tensor self, Tensor other, int[] dim) -> Tensor", &product_sum_kernel);
// self * scale + shift
const InternalOperator kScaleShiftOperator(
    "millrace::scale_shift(Tensor self, Tensor scale, Tensor shift) -> Tensor",
    &scale_shift_kernel);
const CpuKernel kCpuPixelMean("aten::mean.dim", &accepts_pixel_mean, &pixel_mean_kernel);
const CpuKernel kCpuPixelGather("aten::_unsafe_index.Tensor", &accepts_pixel_gather,
                                &pixel_gather_kernel);
const CpuKernel kCpuPixelScatter("aten::_unsafe_index_put", &accepts_pixel_scatter,
                                 &pixel_scatter_kernel);

}  // namespace
}  // namespace millrace::internal
