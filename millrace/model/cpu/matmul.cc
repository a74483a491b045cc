// libtorch's matrix multiplications on Millrace's kernel.
#include "millrace/model/cpu/matmul.h"

#include <ATen/Context.h>
#include <ATen/ops/_grouped_mm.h>
#include <ATen/ops/addmm.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/mm.h>

#include <algorithm>
#include <vector>

#include "millrace/base/heap.h"
#include "millrace/kernels/matmul.h"
#include "millrace/kernels/out_of_core/emulated_devices.h"
#include "millrace/kernels/out_of_core/tiled_matmul.h"
#include "millrace/kernels/parallel.h"
#include "millrace/kernels/tuned.h"
#include "millrace/model/cpu/tensors.h"
#include "millrace/model/graph/compiled_graph.h"
#include "millrace/model/graph/operator_table.h"
#include "millrace/model/intra_op.h"

namespace millrace::internal {
namespace {

// MKL is tuned for Intel's processors.
bool own_matmul_is_faster() {
#if defined(__x86_64__)
  static const bool faster =
      kernels::has_wide_vectors() && !(at::hasMKL() && __builtin_cpu_is("intel"));
  return faster;
#else
  return false;
#endif
}

// A tuned schedule was measured to beat the library. `sum`: what the product is added to, if any.
bool has_tuned_schedule(const LayerContext& context, const at::Tensor& left,
                        const at::Tensor& right, const at::Tensor* sum) {
  if (context.tuning == nullptr) {
    return false;
  }
  const bool flipped = sum != nullptr && sum->stride(1) != 1;  // as in cpu_addmm_in_place
  const at::Tensor first = flipped ? right.t() : left;
  const at::Tensor second = flipped ? left.t() : right;
  const kernels::MatmulTask task{{first.size(-2), second.size(-1), first.size(-1)},
                                 matrix_of(first).column_stride != 1,
                                 matrix_of(second).column_stride != 1,
                                 sum != nullptr};
  return context.tuning->find(kernels::kernel_task(task)) != nullptr;
}

// Batched products never run out of core.
bool can_multiply(const LayerContext& context, const at::Tensor& left, const at::Tensor& right,
                  int64_t dims, const at::Tensor* sum = nullptr) {
  const bool out_of_core = context.out_of_core != nullptr && dims == 2;
  return is_cpu_float(left, dims) && is_cpu_float(right, dims) && left.size(-1) == right.size(-2) &&
         (out_of_core || own_matmul_is_faster() || has_tuned_schedule(context, left, right, sum));
}

void run_product(const LayerContext& context, const kernels::Matmul& product) {
  if (const OutOfCoreConfig* config = context.out_of_core) {
    kernels::tiled_matmul(product, *config, kernels::emulated_devices(*config));
  } else {
    kernels::parallel_matmul(intra_op_threads(), kernels::with_schedule(product, context.tuning));
  }
}

bool has_no_factors(const KernelCall& call) {
  return call.arguments[3].toScalar().equal(1) && call.arguments[4].toScalar().equal(1);
}

kernels::Matmul product_of_tensors(const at::Tensor& left, const at::Tensor& right,
                                   const at::Tensor& out) {
  return {{left.size(-2), right.size(-1), left.size(-1)},
          matrix_of(left),
          matrix_of(right),
          {out.data_ptr<float>(), out.stride(-2)}};
}

at::Tensor new_product(const LayerContext& context, const at::Tensor& left, const at::Tensor& right,
                       const float* bias) {
  at::Tensor out = new_matrix(left.size(0), right.size(1), left);
  kernels::Matmul product = product_of_tensors(left, right, out);
  product.output.addend = bias;
  run_product(context, product);
  return out;
}

bool accepts_mm(const KernelCall& call) {
  return can_multiply(call.context, call.tensor(0), call.tensor(1), 2);
}

Tensors cpu_mm(const KernelCall& call) {
  return {new_product(call.context, call.tensor(0), call.tensor(1), nullptr)};
}

bool accepts_addmm(const KernelCall& call) {
  const at::Tensor& bias = call.tensor(0);
  return can_multiply(call.context, call.tensor(1), call.tensor(2), 2) && has_no_factors(call) &&
         is_cpu_float(bias, 1) && bias.is_contiguous() && bias.size(0) == call.tensor(2).size(1);
}

Tensors cpu_addmm(const KernelCall& call) {
  return {
      new_product(call.context, call.tensor(1), call.tensor(2), floats_or_null(call.tensor(0)))};
}

bool accepts_addmm_in_place(const KernelCall& call) {
  const at::Tensor& sum = call.tensor(0);
  return is_cpu_float(sum, 2) &&
         can_multiply(call.context, call.tensor(1), call.tensor(2), 2, &sum) &&
         has_no_factors(call) && sum.size(0) == call.tensor(1).size(0) &&
         sum.size(1) == call.tensor(2).size(1) && (sum.stride(1) == 1 || sum.stride(0) == 1);
}

Tensors cpu_addmm_in_place(const KernelCall& call) {
  const at::Tensor& sum = call.tensor(0);
  const at::Tensor& left = call.tensor(1);
  const at::Tensor& right = call.tensor(2);
  kernels::Matmul product = sum.stride(1) == 1 ? product_of_tensors(left, right, sum)
                                               : product_of_tensors(right.t(), left.t(), sum.t());
  product.output = product.output.accumulating();
  run_product(call.context, product);
  return {sum};
}

bool accepts_bmm(const KernelCall& call) {
  return can_multiply(call.context, call.tensor(0), call.tensor(1), 3) &&
         call.tensor(0).size(0) == call.tensor(1).size(0);
}

Tensors cpu_bmm(const KernelCall& call) {
  const at::Tensor& left = call.tensor(0);
  const at::Tensor& right = call.tensor(1);
  at::Tensor out = at::empty({left.size(0), left.size(1), right.size(2)}, left.options());
  const kernels::Matmul first =
      kernels::with_schedule(product_of_tensors(left, right, out), call.context.tuning);
  const kernels::Work work{left.size(0), 2 * static_cast<double>(out.stride(0) * first.size.depth)};
  kernels::for_ranges(intra_op_threads(), work, [&](kernels::WorkRange range) {
    for (int64_t n = range.first; n < range.end(); ++n) {
      kernels::Matmul product = first;
      product.left.data += n * left.stride(0);
      product.right.data += n * right.stride(0);
      product.output.out += n * out.stride(0);
      kernels::matmul(product);
    }
  });
  return {std::move(out)};
}

// 0, then the end of each group of a grouped product. Empty if `ends` does not divide `rows` so.
std::vector<int64_t> group_bounds(const at::Tensor& ends, int64_t groups, int64_t rows) {
  if (!ends.defined() || !ends.is_cpu() || ends.scalar_type() != at::kInt || ends.dim() != 1 ||
      ends.size(0) != groups || !ends.is_contiguous()) {
    return {};
  }
  std::vector<int64_t> bounds(static_cast<std::size_t>(groups) + 1);
  std::copy_n(ends.const_data_ptr<int32_t>(), groups, bounds.begin() + 1);
  return std::ranges::is_sorted(bounds) && bounds.back() <= rows ? bounds : std::vector<int64_t>();
}

// Groups of rows, each times its own matrix.
bool accepts_grouped_mm(const KernelCall& call) {
  const at::Tensor& left = call.tensor(0);
  const at::Tensor& right = call.tensor(1);
  return is_cpu_float(right, 3) && can_multiply(call.context, left, right.select(0, 0), 2) &&
         call.arguments[3].isNone() && call.arguments[4].isNone() &&
         right.size(2) % 4 == 0 &&  // libtorch pads other rows, and its backward pass needs that
         !group_bounds(tensor_or_undefined(call.arguments[2]), right.size(0), left.size(0)).empty();
}

Tensors cpu_grouped_mm(const KernelCall& call) {
  const at::Tensor& left = call.tensor(0);
  const at::Tensor& right = call.tensor(1);
  const std::vector<int64_t> bounds = group_bounds(call.tensor(2), right.size(0), left.size(0));
  at::Tensor out = new_matrix(left.size(0), right.size(2), left);
  for (std::size_t g = 0; g + 1 < bounds.size(); ++g) {
    if (bounds[g] < bounds[g + 1]) {
      run_product(call.context, product_of_tensors(left.slice(0, bounds[g], bounds[g + 1]),
                                                   right.select(0, static_cast<int64_t>(g)),
                                                   out.slice(0, bounds[g], bounds[g + 1])));
    }
  }
  out.slice(0, bounds.back()).zero_();
  return {std::move(out)};
}

const CpuKernel kCpuGroupedMm("aten::_grouped_mm", &accepts_grouped_mm, &cpu_grouped_mm);
const CpuKernel kCpuMm("aten::mm", &accepts_mm, &cpu_mm);
const CpuKernel kCpuAddmm("aten::addmm", &accepts_addmm, &cpu_addmm);
const CpuKernel kCpuAddmmInPlace("aten::addmm_", &accepts_addmm_in_place, &cpu_addmm_in_place);
const CpuKernel kCpuBmm("aten::bmm", &accepts_bmm, &cpu_bmm);

}  // namespace

at::Tensor matrix_product(const LayerContext& context, const at::Tensor& left,
                          const at::Tensor& right, const at::Tensor& bias) {
  if (runs_own_kernels(context) && can_multiply(context, left, right, 2)) {
    return new_product(context, left, right, floats_or_null(bias));
  }
  return bias.defined() ? at::addmm(bias, left, right) : at::mm(left, right);
}

void add_matrix_product(const LayerContext& context, const at::Tensor& sum, const at::Tensor& left,
                        const at::Tensor& right) {
  MILLRACE_CHECK(sum.size(0) == left.size(0) && sum.size(1) == right.size(1));
  if (runs_own_kernels(context) && can_multiply(context, left, right, 2, &sum)) {
    kernels::Matmul product = product_of_tensors(left, right, sum);
    product.output = product.output.accumulating();
    run_product(context, product);
  } else {
    sum.addmm_(left, right);
  }
}

void add_grouped_product(const LayerContext& context, const at::Tensor& sum, const at::Tensor& left,
                         const at::Tensor& right, const at::Tensor& ends) {
  const bool fits = is_cpu_float(sum, 3) && is_cpu_float(left, 2) && is_cpu_float(right, 2) &&
                    sum.stride(2) == 1 && sum.size(1) == left.size(0) &&
                    sum.size(2) == right.size(1) && left.size(1) == right.size(0);
  const std::vector<int64_t> bounds =
      fits ? group_bounds(ends, sum.size(0), left.size(1)) : std::vector<int64_t>();
  if (bounds.empty()) {
    sum.add_(at::_grouped_mm(left, right, ends));
  }
  for (std::size_t g = 0; g + 1 < bounds.size(); ++g) {
    if (bounds[g] < bounds[g + 1]) {
      add_matrix_product(context, sum.select(0, static_cast<int64_t>(g)),
                         left.slice(1, bounds[g], bounds[g + 1]),
                         right.slice(0, bounds[g], bounds[g + 1]));
    }
  }
}

at::Tensor new_matrix(int64_t rows, int64_t columns, const at::Tensor& like) {
  at::Tensor matrix = at::empty({rows, columns}, like.options());
  prefer_huge_pages(matrix.data_ptr(), matrix.nbytes());
  return matrix;
}

}  // namespace millrace::internal
