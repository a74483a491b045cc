// RMS normalization (docs/model-folder.md) in libtorch's operators. It, layer normalization and the
// gradients of biases on Millrace's kernels.
#include "millrace/model/kernels/row_norm.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/empty_permuted.h>
#include <c10/util/accumulate.h>
#include <torch/library.h>

#include <algorithm>
#include <optional>
#include <ranges>
#include <tuple>
#include <vector>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::internal {
namespace {

at::Tensor at_least_float32(const at::Tensor& tensor) {
  return tensor.defined() && is_16_bit_float(tensor.scalar_type()) ? tensor.to(at::kFloat) : tensor;
}

// The inverse RMS has at least float32, and every product with it therefore too.
std::tuple<at::Tensor, at::Tensor> composite_rms_norm(const at::Tensor& input,
                                                      const std::optional<at::Tensor>& weight,
                                                      double epsilon) {
  const at::Tensor inverse =
      at_least_float32(input).pow(2).mean(-1, /*keepdim=*/true).add_(epsilon).rsqrt_();
  const at::Tensor normalized = input.mul(inverse);
  return {(weight ? normalized.mul_(*weight) : normalized).to(input.scalar_type()), inverse};
}

at::Tensor composite_rms_norm_backward(const at::Tensor& input,
                                       const std::optional<at::Tensor>& weight,
                                       const at::Tensor& inverse, const at::Tensor& gradient) {
  const at::Tensor weighted = weight ? at_least_float32(gradient).mul(*weight) : gradient;
  const at::Tensor normalized = input.mul(inverse);
  const at::Tensor slope = weighted.mul(normalized).mean(-1, /*keepdim=*/true);
  return weighted.sub(normalized.mul_(slope)).mul_(inverse).to(input.scalar_type());
}

at::Tensor composite_rms_norm_weight_gradient(const at::Tensor& input, const at::Tensor& weight,
                                              const at::Tensor& inverse,
                                              const at::Tensor& gradient) {
  return input.mul(inverse).mul_(gradient).sum_to_size(weight.sizes()).to(weight.scalar_type());
}

float* writable_or_null(const at::Tensor& tensor) {
  return tensor.defined() ? tensor.data_ptr<float>() : nullptr;
}

void sum_over_rows(const kernels::RowNorm& norm, const at::Tensor& gradient,
                   const at::Tensor& of_weight, const at::Tensor& of_bias) {
  constexpr int64_t kAlignment = 16;
  const kernels::Work work{norm.width, kernels::kElementFlops * static_cast<double>(norm.rows),
                           kAlignment};
  kernels::for_ranges(intra_op_threads(), work, [&](kernels::WorkRange columns) {
    kernels::row_norm_weight_gradients(norm, floats_or_null(gradient), writable_or_null(of_weight),
                                       writable_or_null(of_bias), columns);
  });
}

// The tensors of one call. All but the input may be undefined.
struct RowNormCall {
  at::Tensor input;
  std::vector<int64_t> shape;  // of a row
  at::Tensor weight;
  at::Tensor bias = {};
  at::Tensor means = {};
  at::Tensor inverse = {};
  at::Tensor gradient = {};
  bool takes_16_bits = false;  // in all but the statistics

  std::vector<int64_t> statistics_sizes() const {
    std::vector<int64_t> sizes = input.sizes().vec();
    std::fill_n(sizes.rbegin(), shape.size(), 1);
    return sizes;
  }

  bool suits_forward() const {
    const auto is_row = [this](const at::Tensor& each) {
      return !each.defined() || (is_readable(each) && each.sizes() == shape);
    };
    return is_readable(input) && !shape.empty() && std::ssize(shape) <= input.dim() &&
           std::equal(shape.rbegin(), shape.rend(), input.sizes().rbegin()) && is_row(weight) &&
           is_row(bias);
  }
  bool suits_backward() const {
    return suits_forward() && is_cpu_array(gradient) && gradient.dtype() == input.dtype() &&
           gradient.is_same_size(input) && has(inverse, statistics_sizes()) &&
           (!means.defined() || has(means, inverse.sizes()));
  }

  at::Tensor forward(double epsilon) {
    inverse = at::empty(statistics_sizes(), at::kFloat);
    return map_rows([&](const kernels::RowNorm& norm, void* out, kernels::WorkRange rows) {
      kernels::row_norm_forward(norm, floats_or_null(bias), static_cast<float>(epsilon), out, rows);
    });
  }

  at::Tensor input_gradient() {
    return map_rows([&](const kernels::RowNorm& norm, void* out, kernels::WorkRange rows) {
      kernels::row_norm_backward(norm, gradient.const_data_ptr(), out, rows);
    });
  }

  Tensors weight_gradients(bool of_weight, bool of_bias) {
    Tensors results = {of_weight ? at::empty(shape, at::kFloat) : at::Tensor(),
                       of_bias ? at::empty(shape, at::kFloat) : at::Tensor()};
    input = at_least_float32(input);
    gradient = at_least_float32(gradient);
    const kernels::RowNorm norm = make_contiguous();
    sum_over_rows(norm, gradient, results[0], results[1]);
    return results;
  }

 private:
  bool is_readable(const at::Tensor& tensor) const {
    return takes_16_bits ? is_cpu_float_or_half(tensor) : is_cpu_float(tensor);
  }

  static bool has(const at::Tensor& tensor, at::IntArrayRef sizes) {
    return is_cpu_float(tensor) && tensor.sizes() == sizes;
  }

  kernels::RowNorm make_contiguous() {
    weight = at_least_float32(weight);
    for (at::Tensor* tensor : {&input, &weight, &bias, &means, &inverse, &gradient}) {
      if (tensor->defined()) {
        *tensor = tensor->contiguous();
      }
    }
    return {inverse.numel(),
            c10::multiply_integers(shape),
            input.const_data_ptr(),
            floats_or_null(weight),
            writable_or_null(means),
            writable_or_null(inverse),
            float_format(input.scalar_type())};
  }

  template <typename Visit>
  at::Tensor map_rows(const Visit& visit) {
    const kernels::RowNorm norm = make_contiguous();
    at::Tensor result = at::empty(input.sizes(), input.scalar_type());
    void* out = result.data_ptr();
    kernels::for_ranges(intra_op_threads(),
                        {norm.rows, kernels::kElementFlops * static_cast<double>(norm.width)},
                        [&](kernels::WorkRange rows) { visit(norm, out, rows); });
    return result;
  }
};

RowNormCall rms_norm_call(const KernelCall& call) {
  RowNormCall norm{
      call.tensor(0), {call.tensor(0).size(-1)}, tensor_or_undefined(call.arguments[1])};
  norm.takes_16_bits = true;
  if (call.arguments[2].isTensor()) {
    norm.inverse = call.tensor(2);
    norm.gradient = call.tensor(3);
  }
  return norm;
}

bool accepts_rms_norm(const KernelCall& call) { return rms_norm_call(call).suits_forward(); }
bool accepts_rms_norm_backward(const KernelCall& call) {
  return rms_norm_call(call).suits_backward();
}

Tensors cpu_rms_norm(const KernelCall& call) {
  RowNormCall norm = rms_norm_call(call);
  return {norm.forward(call.arguments[2].toDouble()), norm.inverse};
}

Tensors cpu_rms_norm_backward(const KernelCall& call) {
  return {rms_norm_call(call).input_gradient()};
}

Tensors cpu_rms_norm_weight_gradient(const KernelCall& call) {
  return {
      rms_norm_call(call).weight_gradients(true, false).front().to(call.tensor(1).scalar_type())};
}

RowNormCall layer_norm_call(const KernelCall& call) {
  return {call.tensor(0), call.arguments[1].toIntVector(), tensor_or_undefined(call.arguments[2]),
          tensor_or_undefined(call.arguments[3])};
}

RowNormCall layer_norm_backward_call(const KernelCall& call) {
  return {call.tensor(1),
          call.arguments[2].toIntVector(),
          tensor_or_undefined(call.arguments[5]),
          tensor_or_undefined(call.arguments[6]),
          call.tensor(3),
          call.tensor(4),
          call.tensor(0)};
}

bool accepts_layer_norm(const KernelCall& call) { return layer_norm_call(call).suits_forward(); }

bool accepts_layer_norm_backward(const KernelCall& call) {
  return layer_norm_backward_call(call).suits_backward() &&
         call.arguments[7].toListRef().size() == 3;
}

Tensors cpu_layer_norm(const KernelCall& call) {
  RowNormCall norm = layer_norm_call(call);
  norm.means = at::empty(norm.statistics_sizes(), at::kFloat);
  return {norm.forward(call.arguments[4].toDouble()), norm.means, norm.inverse};
}

Tensors cpu_layer_norm_backward(const KernelCall& call) {
  RowNormCall norm = layer_norm_backward_call(call);
  const c10::ArrayRef<c10::IValue> wanted = call.arguments[7].toListRef();
  Tensors results = norm.weight_gradients(wanted[1].toBool(), wanted[2].toBool());
  results.insert(results.begin(), wanted[0].toBool() ? norm.input_gradient() : at::Tensor());
  return results;
}

// The dimensions in the order of memory, if the tensor is dense and the summed ones come first.
std::vector<int64_t> summed_first(const KernelCall& call) {
  constexpr int64_t kMinWidth = 32;
  const at::Tensor& x = call.tensor(0);
  if (!is_cpu_float(x) || !x.is_non_overlapping_and_dense() || !call.arguments[1].isList() ||
      !call.arguments[3].isNone()) {
    return {};
  }
  std::vector<int64_t> order = call.arguments[1].toIntVector();
  const auto count = std::ssize(order);
  for (int64_t& dim : order) {
    dim += dim < 0 ? x.dim() : 0;
  }
  int64_t width = 1;
  for (int64_t dim = 0; dim < x.dim(); ++dim) {
    if (std::ranges::count(order, dim) == 0) {
      order.push_back(dim);
      width *= x.size(dim);
    }
  }
  if (count == 0 || std::ssize(order) != x.dim() || width < kMinWidth) {
    return {};  // also for a dimension that is repeated or out of range
  }
  const auto is_outer = [&x](int64_t a, int64_t b) { return x.stride(a) > x.stride(b); };
  std::stable_sort(order.begin(), order.begin() + count, is_outer);
  std::stable_sort(order.begin() + count, order.end(), is_outer);
  int64_t stride = 1;
  for (const int64_t dim : std::views::reverse(order)) {
    if (x.size(dim) > 1 && x.stride(dim) != stride) {
      return {};
    }
    stride *= x.size(dim);
  }
  return order;
}

bool accepts_row_sum(const KernelCall& call) { return !summed_first(call).empty(); }

Tensors cpu_row_sum(const KernelCall& call) {
  const at::Tensor& x = call.tensor(0);
  const std::vector<int64_t> order = summed_first(call);
  const at::IntArrayRef summed(order.data(), call.arguments[1].toListRef().size());
  std::vector<int64_t> sizes = x.sizes().vec();
  for (const int64_t dim : summed) {
    sizes[dim] = 1;
  }
  const at::Tensor sum = at::empty_permuted(sizes, order, at::kFloat);
  sum_over_rows({x.numel() / sum.numel(), sum.numel()}, x, {}, sum);
  return {(call.arguments[2].toBool() ? sum : sum.squeeze(summed)).contiguous()};
}

const CpuKernel kCpuRmsNorm("millrace::rms_norm", &accepts_rms_norm, &cpu_rms_norm);
const CpuKernel kCpuRmsNormBackward("millrace::rms_norm_backward", &accepts_rms_norm_backward,
                                    &cpu_rms_norm_backward);
const CpuKernel kCpuRmsNormWeightGradient("millrace::rms_norm_weight_gradient",
                                          &accepts_rms_norm_backward,
                                          &cpu_rms_norm_weight_gradient);
const CpuKernel kCpuLayerNorm("aten::native_layer_norm", &accepts_layer_norm, &cpu_layer_norm);
const CpuKernel kCpuLayerNormBackward("aten::native_layer_norm_backward",
                                      &accepts_layer_norm_backward, &cpu_layer_norm_backward);
const CpuKernel kCpuRowSum("aten::sum.dim_IntList", &accepts_row_sum, &cpu_row_sum);

}  // namespace

TORCH_LIBRARY_FRAGMENT(millrace, library) {
  library.def("rms_norm(Tensor input, Tensor? weight, float epsilon) -> (Tensor, Tensor)");
  library.def(
      "rms_norm_backward(Tensor input, Tensor? weight, Tensor inverse_rms, Tensor gradient) -> "
      "Tensor");
  library.def(
      "rms_norm_weight_gradient(Tensor input, Tensor weight, Tensor inverse_rms, Tensor gradient) "
      "-> Tensor");
}

TORCH_LIBRARY_IMPL(millrace, CompositeExplicitAutograd, library) {
  library.impl("rms_norm", &composite_rms_norm);
  library.impl("rms_norm_backward", &composite_rms_norm_backward);
  library.impl("rms_norm_weight_gradient", &composite_rms_norm_weight_gradient);
}

}  // namespace millrace::internal
