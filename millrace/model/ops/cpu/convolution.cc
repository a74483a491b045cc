// libtorch's convolution in one and two dimensions on Millrace's kernels. As in libtorch, the
// results are channels-last if the input is. Groups and transposed convolutions need that layout.
#include "millrace/model/kernels/convolution.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include <algorithm>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/kernels/parallel.h"
#include "millrace/model/kernels/tuned.h"
#include "millrace/model/ops/cpu/images.h"
#include "millrace/model/ops/cpu/matmul.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/unwritten_sums.h"

namespace millrace::internal {
namespace {

constexpr int64_t kMaxConvStep = 1 << 16;  // so that no size overflows

// A transposed convolution is the input gradient of the convolution that this describes.
class CpuConvolution {
 public:
  // `geometry` is the place of the stride. Padding, dilation, transposed, output padding and groups
  // follow it.
  static std::optional<CpuConvolution> of(const KernelCall& call, const at::Tensor& input,
                                          const at::Tensor& weight, std::size_t geometry) {
    CpuConvolution conv(call, geometry);
    return conv.read(input, weight) ? std::optional(conv) : std::nullopt;
  }

  bool is_transposed() const { return call_.arguments[geometry_ + 3].toBool(); }
  bool has_channels_last() const { return s_.is_channels_last(); }
  std::vector<int64_t> result_sizes() const {
    return is_transposed() ? input_sizes() : output_sizes();
  }

  // The passes take their images in this layout, and contiguous weights.
  at::Tensor in_layout(const at::Tensor& image) const {
    return has_channels_last() ? to_channels_last(image) : to_channels_first(image);
  }

  at::Tensor forward(const at::Tensor& input, const at::Tensor& weight,
                     const at::Tensor& bias) const {
    if (is_product()) {
      return as_image(
          matrix_product(call_.context, as_matrix(sampled(input)), weight.flatten(1).t(), bias),
          output_sizes());
    }
    at::Tensor output = empty_image(output_sizes());
    const kernels::ConvShape pass = scheduled(TunedOperator::kConvForward);
    kernels::parallel_conv_forward(intra_op_threads(),
                                   choose(pass, kernels::depthwise_forward,
                                          kernels::winograd_forward, kernels::direct_forward),
                                   pass, floats_or_null(input), floats_or_null(weight),
                                   floats_or_null(bias), output.data_ptr<float>());
    return output;
  }

  at::Tensor input_gradient(const at::Tensor& gradient, const at::Tensor& weight) const {
    if (is_product()) {
      const at::Tensor product =
          matrix_product(call_.context, as_matrix(gradient), weight.flatten(1));
      if (s_.in_pixels() == s_.out_pixels()) {
        return as_image(product, input_sizes());
      }
      at::Tensor result = empty_image(input_sizes()).zero_();
      const at::Tensor read = sampled(result);
      read.copy_(as_image(product, read.sizes()));
      return result;
    }
    at::Tensor result = empty_image(input_sizes());
    const kernels::ConvShape pass = scheduled(TunedOperator::kConvInputGradient);
    kernels::parallel_conv_input_gradient(
        intra_op_threads(),
        choose(pass, kernels::depthwise_input_gradient, kernels::winograd_input_gradient,
               kernels::direct_input_gradient),
        pass, floats_or_null(gradient), floats_or_null(weight), result.data_ptr<float>());
    return result;
  }

  void add_weight_gradient(const at::Tensor& input, const at::Tensor& gradient,
                           const at::Tensor& sum) const {
    constexpr int64_t kLeastProductWeights =
        12000;  // below that, packing both operands does not pay
    if (is_product() && sum.numel() >= kLeastProductWeights) {
      add_matrix_product(call_.context, sum.flatten(1), as_matrix(gradient).t(),
                         as_matrix(sampled(input)));
      return;
    }
    UnwrittenSums::write_zeros(sum);
    const kernels::ConvShape pass = scheduled(TunedOperator::kConvWeightGradient);
    kernels::parallel_conv_weight_gradient(
        intra_op_threads(),
        choose(pass, kernels::depthwise_weight_gradient, kernels::winograd_weight_gradient,
               kernels::direct_weight_gradient),
        pass, floats_or_null(input), floats_or_null(gradient), sum.data_ptr<float>());
  }

 private:
  CpuConvolution(const KernelCall& call, std::size_t geometry) : call_(call), geometry_(geometry) {}

  bool read(const at::Tensor& input, const at::Tensor& weight) {
    if (!kernels::has_wide_vectors() || !(is_cpu_float(input, 3) || is_cpu_float(input, 4)) ||
        !is_cpu_float(weight, input.dim())) {
      return false;
    }
    dims_ = input.dim();
    s_.groups = call_.integer(geometry_ + 5);
    if (s_.groups < 1 || weight.size(0) % s_.groups != 0 ||
        input.size(1) != (is_transposed() ? weight.size(0) : weight.size(1) * s_.groups) ||
        (dims_ == 4 && !read_axis(input, weight, 2, s_.height)) ||
        !read_axis(input, weight, dims_ - 1, s_.width)) {
      return false;
    }
    s_.batch = input.size(0);
    s_.in_channels = weight.size(1);
    s_.out_channels = weight.size(0) / s_.groups;
    // One pixel has both layouts.
    if (input.stride(1) != 1 || (s_.in_pixels() == 1 && s_.out_pixels() > 1)) {
      return dims_ == 4 && s_.groups == 1 && !is_transposed();
    }
    s_ = kernels::with_channels_last(s_);
    constexpr int64_t kLeastGroupChannels = 8;  // fewer leave most lanes of a product idle
    return s_.groups == 1 || kernels::depthwise_applies(s_) ||
           std::min(s_.in_channels, s_.out_channels) >= kLeastGroupChannels;
  }

  bool read_axis(const at::Tensor& input, const at::Tensor& weight, int64_t dim,
                 kernels::ConvAxis& axis) const {
    const auto given = [&](std::size_t argument) {
      const std::vector<int64_t> values = call_.arguments[geometry_ + argument].toIntVector();
      const bool valid = values.size() == 1 || std::ssize(values) == dims_ - 2;
      const int64_t value = !valid ? -1 : dim == 2 ? values.front() : values.back();
      return value <= kMaxConvStep ? value : -1;
    };
    axis = {input.size(dim), weight.size(dim), given(0), given(1), given(2)};
    const int64_t extra = is_transposed() ? given(4) : 0;
    if (axis.padding < 0 || axis.dilation < 1 || extra < 0 || extra >= axis.stride) {
      return false;
    }
    if (is_transposed()) {
      axis.size = (axis.size - 1) * axis.stride - 2 * axis.padding + axis.span() + extra;
    }
    return axis.size > 0 && axis.span() <= axis.size + 2 * axis.padding;
  }

  std::vector<int64_t> image_sizes(int64_t channels, int64_t height, int64_t width) const {
    return dims_ == 4 ? std::vector<int64_t>{s_.batch, s_.groups * channels, height, width}
                      : std::vector<int64_t>{s_.batch, s_.groups * channels, width};
  }
  std::vector<int64_t> input_sizes() const {
    return image_sizes(s_.in_channels, s_.height.size, s_.width.size);
  }
  std::vector<int64_t> output_sizes() const {
    return image_sizes(s_.out_channels, s_.height.out(), s_.width.out());
  }
  at::Tensor empty_image(at::IntArrayRef sizes) const {
    return has_channels_last() ? empty_channels_last(sizes) : at::empty(sizes, at::kFloat);
  }

  bool is_product() const {
    return has_channels_last() && s_.groups == 1 && s_.taps() == 1 && s_.height.padding == 0 &&
           s_.width.padding == 0;
  }
  // The pixels that a product reads.
  at::Tensor sampled(const at::Tensor& input) const {
    return s_.in_pixels() == s_.out_pixels()
               ? input
               : input.slice(-2, {}, {}, s_.height.stride).slice(-1, {}, {}, s_.width.stride);
  }
  static at::Tensor as_matrix(const at::Tensor& image) {
    const int64_t channels = image.size(1);
    return to_channels_last(image).as_strided({image.numel() / channels, channels}, {channels, 1});
  }
  static at::Tensor as_image(const at::Tensor& matrix, at::IntArrayRef sizes) {
    std::vector<int64_t> in_memory = sizes.vec();
    std::rotate(in_memory.begin() + 1, in_memory.begin() + 2, in_memory.end());
    return matrix.view(in_memory).movedim(-1, 1);
  }

  kernels::ConvShape scheduled(TunedOperator pass) const {
    const LayerContext& context = call_.context;
    const bool allows_winograd =
        context.kernels == CpuKernels::kAuto || context.kernels == CpuKernels::kInt8;
    return kernels::with_schedule(kernels::ConvTask{pass, s_, allows_winograd},
                                  s_.groups == 1 ? context.tuning : nullptr);
  }
  template <typename Function>
  static Function choose(const kernels::ConvShape& pass, Function depthwise, Function winograd,
                         Function direct) {
    return kernels::depthwise_applies(pass) ? depthwise
           : pass.schedule.winograd         ? winograd
                                            : direct;
  }

  const KernelCall& call_;
  std::size_t geometry_;
  int64_t dims_ = 0;
  kernels::ConvShape s_;
};

bool accepts_convolution(const KernelCall& call) {
  const at::Tensor bias = tensor_or_undefined(call.arguments[2]);
  const auto conv = CpuConvolution::of(call, call.tensor(0), call.tensor(1), 3);
  return conv && (!bias.defined() || (is_cpu_float(bias, 1) && bias.is_contiguous() &&
                                      bias.size(0) == conv->result_sizes()[1]));
}

Tensors cpu_convolution(const KernelCall& call) {
  const auto conv = CpuConvolution::of(call, call.tensor(0), call.tensor(1), 3);
  const at::Tensor input = conv->in_layout(call.tensor(0));
  const at::Tensor weight = call.tensor(1).contiguous();
  const at::Tensor bias = tensor_or_undefined(call.arguments[2]);
  if (!conv->is_transposed()) {
    return {conv->forward(input, weight, bias)};
  }
  at::Tensor output = conv->input_gradient(input, weight);
  if (bias.defined()) {
    output.movedim(1, -1).add_(bias);
  }
  return {std::move(output)};
}

bool accepts_convolution_backward(const KernelCall& call) {
  const auto conv = CpuConvolution::of(call, call.tensor(1), call.tensor(2), 4);
  return conv && call.arguments[10].toListRef().size() == 3 && is_cpu_float(call.tensor(0)) &&
         call.tensor(0).sizes().equals(conv->result_sizes());
}

Tensors cpu_convolution_backward(const KernelCall& call) {
  const auto conv = CpuConvolution::of(call, call.tensor(1), call.tensor(2), 4);
  const bool transposed = conv->is_transposed();
  const c10::List<bool> wanted = call.arguments[10].toBoolList();
  const at::Tensor gradient = conv->in_layout(call.tensor(0));
  Tensors results(3);
  if (wanted[0]) {
    const at::Tensor weight = call.tensor(2).contiguous();
    results[0] =
        transposed ? conv->forward(gradient, weight, {}) : conv->input_gradient(gradient, weight);
  }
  if (wanted[1]) {
    if (call.weight_sum == nullptr) {
      results[1] = at::zeros(call.tensor(2).sizes(), at::kFloat);
    }
    const at::Tensor input = conv->in_layout(call.tensor(1));
    conv->add_weight_gradient(transposed ? gradient : input, transposed ? input : gradient,
                              call.weight_sum != nullptr ? *call.weight_sum : results[1]);
  }
  if (wanted[2]) {
    results[2] = conv->has_channels_last() ? sum_pixels(gradient, {}, /*per_sample=*/false)[0]
                                           : gradient.sum({0, 2, 3});
  }
  return results;
}

// Graphs call _convolution to avoid Winograd's algorithm, which one dimension never uses.
bool accepts_exact_convolution(const KernelCall& call) {
  return call.tensor(0).dim() == 3 && accepts_convolution(call);
}

const CpuKernel kCpuExactConvolution("aten::_convolution", &accepts_exact_convolution,
                                     &cpu_convolution);
const CpuKernel kCpuConvolution("aten::convolution", &accepts_convolution, &cpu_convolution);
const CpuKernel kCpuConvolutionBackward("aten::convolution_backward", &accepts_convolution_backward,
                                        &cpu_convolution_backward);

}  // namespace
}  // namespace millrace::internal
