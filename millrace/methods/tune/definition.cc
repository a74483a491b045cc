#include "millrace/methods/tune/definition.h"

#include "millrace/model/kernels/tuned.h"

namespace millrace::tune {
namespace {

template <typename Number>
Number dot_product(int64_t count, const float* a, int64_t a_step, const float* b, int64_t b_step) {
  Number sum = 0;
  for (int64_t i = 0; i < count; ++i) {
    sum += Number{a[i * a_step]} * b[i * b_step];
  }
  return sum;
}

template <typename Number>
Number product_element(const kernels::MatmulTask& task, const TaskOperands& x, int64_t element) {
  const auto [rows, columns, depth] = task.size;
  const int64_t i = element / columns;
  const int64_t j = element % columns;
  return dot_product<Number>(
      depth, x.first + (task.left_transposed ? i : i * depth), task.left_transposed ? rows : 1,
      x.second + (task.right_transposed ? j * depth : j), task.right_transposed ? 1 : columns);
}

// The input pixel that an output pixel reads with a tap; -1 in the padding.
int64_t pixel_read(const kernels::ConvShape& s, int64_t out_pixel, int64_t tap) {
  const auto along = [](const kernels::ConvAxis& axis, int64_t at, int64_t offset) {
    return at * axis.stride + offset * axis.dilation - axis.padding;
  };
  const int64_t y = along(s.height, out_pixel / s.width.out(), tap / s.width.kernel);
  const int64_t x = along(s.width, out_pixel % s.width.out(), tap % s.width.kernel);
  return y < 0 || y >= s.height.size || x < 0 || x >= s.width.size ? -1 : y * s.width.size + x;
}

// The output pixel that reads an input pixel with a tap; -1 if none does.
int64_t pixel_reading(const kernels::ConvShape& s, int64_t in_pixel, int64_t tap) {
  const auto along = [](const kernels::ConvAxis& axis, int64_t at, int64_t offset) {
    const int64_t moved = at + axis.padding - offset * axis.dilation;
    const bool hits = moved >= 0 && moved % axis.stride == 0 && moved / axis.stride < axis.out();
    return hits ? moved / axis.stride : -1;
  };
  const int64_t y = along(s.height, in_pixel / s.width.size, tap / s.width.kernel);
  const int64_t x = along(s.width, in_pixel % s.width.size, tap % s.width.kernel);
  return y < 0 || x < 0 ? -1 : y * s.width.out() + x;
}

template <typename Number>
Number output_element(const kernels::ConvShape& s, const TaskOperands& x, int64_t element) {
  const int64_t plane = element / s.out_pixels();
  const float* image = x.first + plane / s.out_channels * s.in_channels * s.in_pixels();
  const float* filter = x.second + plane % s.out_channels * s.in_channels * s.taps();
  Number sum = 0;
  for (int64_t tap = 0; tap < s.taps(); ++tap) {
    if (const int64_t pixel = pixel_read(s, element % s.out_pixels(), tap); pixel >= 0) {
      sum +=
          dot_product<Number>(s.in_channels, image + pixel, s.in_pixels(), filter + tap, s.taps());
    }
  }
  return sum;
}

template <typename Number>
Number input_gradient_element(const kernels::ConvShape& s, const TaskOperands& x, int64_t element) {
  const int64_t plane = element / s.in_pixels();
  const float* gradient = x.first + plane / s.in_channels * s.out_channels * s.out_pixels();
  const float* filter = x.second + plane % s.in_channels * s.taps();
  Number sum = 0;
  for (int64_t tap = 0; tap < s.taps(); ++tap) {
    if (const int64_t pixel = pixel_reading(s, element % s.in_pixels(), tap); pixel >= 0) {
      sum += dot_product<Number>(s.out_channels, gradient + pixel, s.out_pixels(), filter + tap,
                                 s.in_channels * s.taps());
    }
  }
  return sum;
}

template <typename Number>
Number weight_gradient_element(const kernels::ConvShape& s, const TaskOperands& x,
                               int64_t element) {
  const int64_t filter = element / s.taps();
  const float* input = x.first + filter % s.in_channels * s.in_pixels();
  const float* gradient = x.second + filter / s.in_channels * s.out_pixels();
  Number sum = 0;
  for (int64_t out = 0; out < s.out_pixels(); ++out) {
    if (const int64_t pixel = pixel_read(s, out, element % s.taps()); pixel >= 0) {
      sum += dot_product<Number>(s.batch, input + pixel, s.in_channels * s.in_pixels(),
                                 gradient + out, s.out_channels * s.out_pixels());
    }
  }
  return sum;
}

}  // namespace

std::array<int64_t, 3> operand_sizes(const KernelTask& task) {
  if (task.op == TunedOperator::kMatmul) {
    const auto [rows, columns, depth] = kernels::matmul_task(task).size;
    return {rows * depth, depth * columns, rows * columns};
  }
  const kernels::ConvShape s = kernels::conv_task(task).shape;
  const int64_t input = s.batch * s.in_channels * s.in_pixels();
  const int64_t weight = s.out_channels * s.in_channels * s.taps();
  const int64_t output = s.batch * s.out_channels * s.out_pixels();
  return task.op == TunedOperator::kConvForward         ? std::array{input, weight, output}
         : task.op == TunedOperator::kConvInputGradient ? std::array{output, weight, input}
                                                        : std::array{input, output, weight};
}

template <typename Number>
Number defined_element(const KernelTask& task, const TaskOperands& operands, int64_t element) {
  if (task.op == TunedOperator::kMatmul) {
    return product_element<Number>(kernels::matmul_task(task), operands, element);
  }
  const auto of_pass = task.op == TunedOperator::kConvForward ? &output_element<Number>
                       : task.op == TunedOperator::kConvInputGradient
                           ? &input_gradient_element<Number>
                           : &weight_gradient_element<Number>;
  return of_pass(kernels::conv_task(task).shape, operands, element);
}

template float defined_element(const KernelTask&, const TaskOperands&, int64_t);
template double defined_element(const KernelTask&, const TaskOperands&, int64_t);

}  // namespace millrace::tune
