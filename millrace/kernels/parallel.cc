#include "millrace/kernels/parallel.h"

#include <algorithm>
#include <memory>

#include "millrace/kernels/compact.h"

namespace millrace::kernels {
namespace {

double multiply_add_flops(int64_t a, int64_t b) {
  return 2 * static_cast<double>(a) * static_cast<double>(b);
}

// `visit` gets a part, and the column of the right matrix at which it starts.
template <typename Visit>
void for_product_parts(const Threads& threads, const Matmul& product, const Visit& visit) {
  const ProductSize& size = product.size;
  const bool by_rows = size.rows > size.columns;
  const Work rows{size.rows, multiply_add_flops(size.columns, size.depth)};
  const Work columns{size.columns, multiply_add_flops(size.rows, size.depth), kCompactAlignment};
  for_ranges(threads, by_rows ? rows : columns, [&](WorkRange range) {
    const int64_t row = by_rows ? range.first : 0;
    const int64_t column = by_rows ? 0 : range.first;
    Matmul part = product;
    (by_rows ? part.size.rows : part.size.columns) = range.count;
    part.left = product.left.from(row, 0);
    part.output = product.output.from(row, column);
    visit(part, column);
  });
}

Work conv_samples(const ConvShape& shape) {
  return {shape.batch, multiply_add_flops(shape.in_channels * shape.out_channels,
                                          shape.out_pixels() * shape.taps())};
}

ConvShape with_conv_batch(ConvShape shape, int64_t batch) {
  shape.batch = batch;
  return shape;
}

}  // namespace

Work product_columns(const ProductSize& size) {
  constexpr int64_t kWidestPanel = 64;
  return {size.columns, multiply_add_flops(size.rows, size.depth), kWidestPanel};
}

void parallel_matmul(const Threads& threads, const Matmul& product, InstructionSet set) {
  for_product_parts(threads, product, [&](Matmul part, int64_t column) {
    part.right = product.right.from(0, column);
    matmul.on(set)(part);
  });
}

void parallel_compact_matmul(const Threads& threads, const Matmul& product,
                             const CompactMatrix& right) {
  for_product_parts(threads, product, [&](const Matmul& part, int64_t column) {
    compact_matmul(part, right.from(0, column));
  });
}

void parallel_conv_forward(const Threads& threads, const std::function<ConvForward>& kernel,
                           const ConvShape& shape, const float* input, const float* weight,
                           const float* bias, float* output) {
  for_ranges(threads, conv_samples(shape), [&](WorkRange samples) {
    kernel(with_conv_batch(shape, samples.count),
           input + samples.first * shape.in_channels * shape.in_pixels(), weight, bias,
           output + samples.first * shape.out_channels * shape.out_pixels());
  });
}

void parallel_conv_input_gradient(const Threads& threads,
                                  const std::function<ConvInputGradient>& kernel,
                                  const ConvShape& shape, const float* gradient,
                                  const float* weight, float* input_gradient) {
  for_ranges(threads, conv_samples(shape), [&](WorkRange samples) {
    kernel(with_conv_batch(shape, samples.count),
           gradient + samples.first * shape.out_channels * shape.out_pixels(), weight,
           input_gradient + samples.first * shape.in_channels * shape.in_pixels());
  });
}

void parallel_conv_weight_gradient(const Threads& threads,
                                   const std::function<ConvWeightGradient>& kernel,
                                   const ConvShape& shape, const float* input,
                                   const float* gradient, float* sum) {
  constexpr int64_t kChannelAlignment = 8;
  const int64_t filter = shape.in_channels * shape.taps();
  const int64_t pixels = shape.out_pixels();
  const Work work{shape.out_channels, multiply_add_flops(filter, shape.batch * pixels),
                  kChannelAlignment};
  for_ranges(threads, work, [&](WorkRange channels) {
    if (channels.count == shape.out_channels) {
      kernel(shape, input, gradient, sum);
      return;
    }
    ConvShape part = shape;
    part.out_channels = channels.count;
    // The kernels take contiguous arrays.
    const int64_t image = channels.count * pixels;
    const auto copy = std::make_unique_for_overwrite<float[]>(shape.batch * image);
    for (int64_t n = 0; n < shape.batch; ++n) {
      std::copy_n(gradient + (n * shape.out_channels + channels.first) * pixels, image,
                  copy.get() + n * image);
    }
    kernel(part, input, copy.get(), sum + channels.first * filter);
  });
}

void parallel_pointwise(const Threads& threads, std::span<const PointwiseValue> program,
                        int64_t count) {
  constexpr int64_t kElementAlignment = 512;
  for_ranges(threads, {count, kElementFlops, kElementAlignment},
             [&](WorkRange range) { pointwise_range(program, range.first, range.end()); });
}

}  // namespace millrace::kernels
