// libtorch's convolution on Millrace's kernels.
#include "millrace/kernels/convolution.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include <array>
#include <optional>

#include "millrace/kernels/parallel.h"
#include "millrace/kernels/tuned.h"
#include "millrace/model/cpu/tensors.h"
#include "millrace/model/graph/operator_table.h"
#include "millrace/model/intra_op.h"

namespace millrace::internal {
namespace {

constexpr int64_t kMaxConvStep = 1 << 16;  // so that no size overflows

// `geometry` is the place of the stride. Padding, dilation, transposed, output padding and groups
// follow it.
std::optional<kernels::ConvShape> conv_shape_of(const KernelCall& call, const at::Tensor& input,
                                                const at::Tensor& weight, std::size_t geometry) {
  if (!kernels::has_wide_vectors() || !is_cpu_float(input, 4) || !is_cpu_float(weight, 4) ||
      input.size(1) != weight.size(1) || call.arguments[geometry + 3].toBool() ||
      call.integer(geometry + 5) != 1) {
    return std::nullopt;
  }
  const auto per_axis = [&](std::size_t argument, int64_t axis) {
    const std::vector<int64_t> values = call.arguments[argument].toIntVector();
    const bool valid = values.size() == 1 || values.size() == 2;
    const int64_t value = !valid ? -1 : axis == 2 ? values.front() : values.back();
    return value <= kMaxConvStep ? value : -1;
  };
  std::array<kernels::ConvAxis, 2> axes;
  for (const int64_t dim : {2, 3}) {
    const kernels::ConvAxis axis{input.size(dim), weight.size(dim), per_axis(geometry, dim),
                                 per_axis(geometry + 1, dim), per_axis(geometry + 2, dim)};
    if (axis.stride < 1 || axis.padding < 0 || axis.dilation < 1 ||
        axis.span() > axis.size + 2 * axis.padding) {
      return std::nullopt;
    }
    axes[dim - 2] = axis;
  }
  return kernels::ConvShape{input.size(0), input.size(1), weight.size(0), axes[0], axes[1]};
}

std::array<int64_t, 4> conv_output_sizes(const kernels::ConvShape& shape) {
  return {shape.batch, shape.out_channels, shape.height.out(), shape.width.out()};
}

kernels::ConvShape scheduled_conv(const KernelCall& call, TunedOperator pass,
                                  const kernels::ConvShape& shape) {
  return kernels::with_schedule(
      kernels::ConvTask{pass, shape, call.context.kernels == CpuKernels::kAuto},
      call.context.tuning);
}

bool accepts_convolution(const KernelCall& call) {
  const at::Tensor bias = tensor_or_undefined(call.arguments[2]);
  return conv_shape_of(call, call.tensor(0), call.tensor(1), 3) &&
         (!bias.defined() || (is_cpu_float(bias, 1) && bias.is_contiguous() &&
                              bias.size(0) == call.tensor(1).size(0)));
}

Tensors cpu_convolution(const KernelCall& call) {
  const auto shape = conv_shape_of(call, call.tensor(0), call.tensor(1), 3);
  const at::Tensor bias = tensor_or_undefined(call.arguments[2]);
  at::Tensor output = at::empty(conv_output_sizes(*shape), at::kFloat);
  const kernels::ConvShape pass = scheduled_conv(call, TunedOperator::kConvForward, *shape);
  kernels::parallel_conv_forward(
      intra_op_threads(),
      pass.schedule.winograd ? kernels::winograd_forward : kernels::direct_forward, pass,
      floats_or_null(call.tensor(0).contiguous()), floats_or_null(call.tensor(1).contiguous()),
      floats_or_null(bias), output.data_ptr<float>());
  return {std::move(output)};
}

bool accepts_convolution_backward(const KernelCall& call) {
  const auto shape = conv_shape_of(call, call.tensor(1), call.tensor(2), 4);
  return shape && call.arguments[10].toListRef().size() == 3 && is_cpu_float(call.tensor(0)) &&
         call.tensor(0).sizes() == at::IntArrayRef(conv_output_sizes(*shape));
}

Tensors cpu_convolution_backward(const KernelCall& call) {
  const at::Tensor& input = call.tensor(1);
  const at::Tensor& weight = call.tensor(2);
  const auto shape = conv_shape_of(call, input, weight, 4);
  const c10::List<bool> wanted = call.arguments[10].toBoolList();
  const at::Tensor gradient = call.tensor(0).contiguous();
  Tensors results(3);
  if (wanted[0]) {
    results[0] = at::empty(input.sizes(), at::kFloat);
    const kernels::ConvShape pass = scheduled_conv(call, TunedOperator::kConvInputGradient, *shape);
    kernels::parallel_conv_input_gradient(
        intra_op_threads(),
        pass.schedule.winograd ? kernels::winograd_input_gradient : kernels::direct_input_gradient,
        pass, floats_or_null(gradient), floats_or_null(weight.contiguous()),
        results[0].data_ptr<float>());
  }
  if (wanted[1]) {
    if (call.weight_sum == nullptr) {
      results[1] = at::zeros(weight.sizes(), at::kFloat);
    }
    const kernels::ConvShape pass =
        scheduled_conv(call, TunedOperator::kConvWeightGradient, *shape);
    kernels::parallel_conv_weight_gradient(
        intra_op_threads(),
        pass.schedule.winograd ? kernels::winograd_weight_gradient
                               : kernels::direct_weight_gradient,
        pass, floats_or_null(input.contiguous()), floats_or_null(gradient),
        (call.weight_sum != nullptr ? *call.weight_sum : results[1]).data_ptr<float>());
  }
  if (wanted[2]) {
    results[2] = gradient.sum({0, 2, 3});
  }
  return results;
}

const CpuKernel kCpuConvolution("aten::convolution", &accepts_convolution, &cpu_convolution);
const CpuKernel kCpuConvolutionBackward("aten::convolution_backward", &accepts_convolution_backward,
                                        &cpu_convolution_backward);

}  // namespace
}  // namespace millrace::internal
