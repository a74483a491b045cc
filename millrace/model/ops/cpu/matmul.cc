// libtorch's matrix multiplications on Millrace's kernel.
#include "millrace/model/ops/cpu/matmul.h"

#include <ATen/ops/_grouped_mm.h>
#include <ATen/ops/addmm.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/mm.h>

#include <algorithm>
#include <vector>

#include "millrace/base/heap.h"
#include "millrace/model/compact_tensor.h"
#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/kernels/compiled.h"
#include "millrace/model/kernels/matmul.h"
#include "millrace/model/kernels/parallel.h"
#include "millrace/model/kernels/subnormals.h"
#include "millrace/model/kernels/tuned.h"
#include "millrace/model/model.h"
#include "millrace/model/ops/cpu/product_choice.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/unwritten_sums.h"

namespace millrace::internal {
namespace {

// A product with a few vectors is bound by memory, and BLAS streams the matrix faster. In a small
// product, libtorch's overhead per call outweighs that.
bool suits_own_matmul(const at::Tensor& left, const at::Tensor& right) {
  constexpr int64_t kFewRows = 3;
  constexpr int64_t kSmallProduct = 1 << 12;
  const int64_t rows = left.size(-2);
  const int64_t columns = right.size(-1);
  const int64_t depth = left.size(-1);
  return rows * columns * depth < kSmallProduct || (rows > kFewRows && columns > 1 && depth > 1);
}

// A tuned schedule was measured to beat the library. `sum`: what the product is added to, if any.
bool has_tuned_schedule(const LayerContext& context, const at::Tensor& left,
                        const at::Tensor& right, const at::Tensor* sum) {
  if (context.tuning == nullptr ||
      (context.tuning->schedules.empty() && !context.tuning->on_lookup)) {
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

// Whether the library is the chosen kernel. The classes do not apply to batched products, which in
// attention are full of subnormal numbers that only Millrace's kernel skips.
bool prefers_library(const LayerContext& context, const at::Tensor& left, const at::Tensor& right) {
  const ProductChoice choice = product_choice_of(context.tuning);
  if (left.dim() > 2) {
    return choice.kernel == ProductKernel::kLibrary;
  }
  return choice.uses_library({.rows = left.size(0),
                              .columns = right.size(1),
                              .depth = left.size(1),
                              .is_left_transposed = left.stride(1) != 1,
                              .is_right_transposed = right.stride(1) != 1});
}

// Batched products never go to a hook.
bool can_multiply(const LayerContext& context, const at::Tensor& left, const at::Tensor& right,
                  int64_t dims, const at::Tensor* sum = nullptr) {
  const bool has_hook = dims == 2 && context.product != nullptr;
  return is_cpu_float(left, dims) && is_cpu_float(right, dims) && left.size(-1) == right.size(-2) &&
         (has_hook || (!prefers_library(context, left, right) && suits_own_matmul(left, right)) ||
          has_tuned_schedule(context, left, right, sum));
}

bool suits_matrix_unit(const LayerContext& context, const kernels::ProductSize& size) {
  return kernels::pays_for_encoding(size) &&
         product_choice_of(context.tuning).kernel == ProductKernel::kMatrixUnit;
}

kernels::Matmul scheduled(const LayerContext& context, kernels::Matmul product) {
  product.on_matrix_unit = suits_matrix_unit(context, product.size);
  return kernels::with_schedule(product, context.tuning);
}

// For a product that has run without it.
void apply_epilogue(const kernels::Matmul& product) {
  if (const auto& [op, other, result] = product.epilogue; result != nullptr) {
    kernels::pointwise_block(op, product.output.out, other, result, product.size.rows,
                             product.size.columns, product.output.stride);
  }
}

void run_product(const LayerContext& context, const kernels::Matmul& product) {
  if (context.product != nullptr) {
    (*context.product)({product.size, product.left, product.right, product.output});
    apply_epilogue(product);
  } else {
    kernels::parallel_matmul(intra_op_threads(), scheduled(context, product));
  }
}

bool has_no_factors(const KernelCall& call) {
  return call.arguments[3].toScalar().equal(1) && call.arguments[4].toScalar().equal(1);
}

bool overwrites(const KernelCall& call) {
  return call.arguments[3].toScalar().equal(0) && call.arguments[4].toScalar().equal(1);
}

kernels::Matmul product_of_tensors(const at::Tensor& left, const at::Tensor& right,
                                   const at::Tensor& out) {
  return {{left.size(-2), right.size(-1), left.size(-1)},
          matrix_of(left),
          matrix_of(right),
          {out.data_ptr<float>(), out.stride(-2)}};
}

bool can_multiply_compact(const at::Tensor& left, const at::Tensor& right) {
  return is_cpu_float(left, 2) && compact_matrix_of(right) && left.size(1) == right.size(0);
}

// Decodes some columns of `right` at a time, because a vocabulary projection can take gigabytes.
void multiply_in_decoded_blocks(const LayerContext& context, const at::Tensor& left,
                                const kernels::CompactMatrix& right, const at::Tensor& addend,
                                const at::Tensor& out) {
  constexpr int64_t kBlockElements = 1 << 21;
  constexpr int64_t kColumnUnit = 4 * kernels::kCompactAlignment;
  const int64_t step =
      kColumnUnit * std::clamp<int64_t>(kBlockElements / kColumnUnit / left.size(1), 1, 4);
  for (int64_t first = 0; first < out.size(1); first += step) {
    const int64_t count = std::min(step, out.size(1) - first);
    const at::Tensor block =
        decode_matrix(right.from(0, first), left.size(1), count).to(left.scalar_type());
    const at::Tensor terms =
        addend.defined() ? addend.narrow(-1, first, count).contiguous() : addend;
    out.narrow(1, first, count).copy_(matrix_product(context, left, block, terms));
  }
}

// What a product is combined with. `addend` is undefined, a bias, or a matrix with contiguous rows,
// which may be the output. `epilogue` is as in KernelCall.
struct ProductTerms {
  const at::Tensor& addend;
  const kernels::ProductEpilogue* epilogue = nullptr;
};

// Describes the product without its right factor.
kernels::Matmul product_into(const at::Tensor& left, const ProductTerms& terms,
                             const at::Tensor& out) {
  const at::Tensor& addend = terms.addend;
  const int64_t addend_stride = addend.defined() && addend.dim() == 2 ? addend.stride(0) : 0;
  kernels::Matmul product{
      {left.size(0), out.size(1), left.size(1)},
      matrix_of(left),
      {},
      {out.data_ptr<float>(), out.stride(0), floats_or_null(addend), addend_stride}};
  if (terms.epilogue != nullptr) {
    product.epilogue = *terms.epilogue;
    if (product.epilogue.result == nullptr) {
      product.epilogue.result = product.output.out;
    }
  }
  return product;
}

void multiply_compact_into(const LayerContext& context, const at::Tensor& left,
                           const kernels::CompactMatrix& right, const ProductTerms& terms,
                           const at::Tensor& out) {
  if (left.scalar_type() == at::kFloat && kernels::has_wide_vectors() &&
      context.product == nullptr) {
    kernels::Matmul product = product_into(left, terms, out);
    product.on_matrix_unit = suits_matrix_unit(context, product.size);
    product.in_integers = multiplies_in_integers(context, right);
    kernels::parallel_compact_matmul(intra_op_threads(), product, right);
    return;
  }
  multiply_in_decoded_blocks(context, left, right, terms.addend, out);
  if (terms.epilogue != nullptr) {
    apply_epilogue(product_into(left, terms, out));
  }
}

void multiply_into(const LayerContext& context, const at::Tensor& left, const at::Tensor& right,
                   const ProductTerms& terms, const at::Tensor& out) {
  if (const std::optional<kernels::CompactMatrix> compact = compact_matrix_of(right)) {
    multiply_compact_into(context, left, *compact, terms, out);
    return;
  }
  kernels::Matmul product = product_into(left, terms, out);
  product.right = matrix_of(right);
  run_product(context, product);
}

at::Tensor new_product(const LayerContext& context, const at::Tensor& left, const at::Tensor& right,
                       const ProductTerms& terms) {
  at::Tensor out = new_matrix(left.size(0), right.size(1), left);
  multiply_into(context, left, right, terms, out);
  return out;
}

bool accepts_factors(const LayerContext& context, const at::Tensor& left, const at::Tensor& right) {
  return can_multiply(context, left, right, 2) || can_multiply_compact(left, right);
}

bool accepts_mm(const KernelCall& call) {
  return accepts_factors(call.context, call.tensor(0), call.tensor(1));
}

Tensors cpu_mm(const KernelCall& call) {
  return {new_product(call.context, call.tensor(0), call.tensor(1), {{}, call.epilogue})};
}

bool accepts_addmm(const KernelCall& call) {
  const at::Tensor& addend = call.tensor(0);
  if (!accepts_factors(call.context, call.tensor(1), call.tensor(2)) || !has_no_factors(call) ||
      !is_cpu_float(addend) || !addend.is_contiguous()) {
    return false;
  }
  const int64_t columns = call.tensor(2).size(1);
  return addend.sizes().equals({columns}) ||
         addend.sizes().equals({call.tensor(1).size(0), columns});
}

Tensors cpu_addmm(const KernelCall& call) {
  const at::Tensor& addend = call.tensor(0);
  if (addend.dim() == 2 && is_exclusive(addend)) {
    multiply_into(call.context, call.tensor(1), call.tensor(2), {addend, call.epilogue}, addend);
    return {addend};
  }
  return {new_product(call.context, call.tensor(1), call.tensor(2), {addend, call.epilogue})};
}

bool accepts_addmm_in_place(const KernelCall& call) {
  const at::Tensor& sum = call.tensor(0);
  return is_cpu_float(sum, 2) &&
         can_multiply(call.context, call.tensor(1), call.tensor(2), 2, &sum) &&
         (has_no_factors(call) || overwrites(call)) && sum.size(0) == call.tensor(1).size(0) &&
         sum.size(1) == call.tensor(2).size(1) && (sum.stride(1) == 1 || sum.stride(0) == 1);
}

Tensors cpu_addmm_in_place(const KernelCall& call) {
  const at::Tensor& sum = call.tensor(0);
  const at::Tensor& left = call.tensor(1);
  const at::Tensor& right = call.tensor(2);
  kernels::Matmul product = sum.stride(1) == 1 ? product_of_tensors(left, right, sum)
                                               : product_of_tensors(right.t(), left.t(), sum.t());
  if (!overwrites(call)) {
    product.output = product.output.accumulating();
  }
  run_product(call.context, product);
  return {sum};
}

bool accepts_bmm(const KernelCall& call) {
  constexpr int64_t kLeastMultiplications = 400;  // below it, libtorch has a plain loop
  const at::Tensor& left = call.tensor(0);
  const at::Tensor& right = call.tensor(1);
  return can_multiply(call.context, left, right, 3) && left.size(0) == right.size(0) &&
         left.size(1) * left.size(2) * right.size(2) >= kLeastMultiplications;
}

Tensors cpu_bmm(const KernelCall& call) {
  const at::Tensor& left = call.tensor(0);
  const at::Tensor& right = call.tensor(1);
  at::Tensor out = at::empty({left.size(0), left.size(1), right.size(2)}, left.options());
  const kernels::Matmul first = scheduled(call.context, product_of_tensors(left, right, out));
  const kernels::Work work{left.size(0), 2 * static_cast<double>(out.stride(0) * first.size.depth)};
  kernels::for_ranges(intra_op_threads(), work, [&](kernels::WorkRange range) {
    // A softmax under an additive mask is full of subnormal numbers.
    [[maybe_unused]] const kernels::SubnormalsAsZero flushed;
    for (int64_t n = range.first; n < range.end(); ++n) {
      kernels::Matmul product = first;
      product.left.data += n * left.stride(0);
      product.right.data += n * right.stride(0);
      product.output.out += n * out.stride(0);
      if (!kernels::run_compiled({}, product)) {
        kernels::matmul(product);
      }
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
  // With classes, each group chooses its kernel by its own rows.
  const bool has_classes = product_choice_of(call.context.tuning).library_classes.any();
  return is_cpu_float(right, 3) && is_cpu_float(left, 2) && left.size(1) == right.size(1) &&
         (has_classes || can_multiply(call.context, left, right.select(0, 0), 2)) &&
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
    if (bounds[g] == bounds[g + 1]) {
      continue;
    }
    const at::Tensor rows = left.slice(0, bounds[g], bounds[g + 1]);
    const at::Tensor matrix = right.select(0, static_cast<int64_t>(g));
    at::Tensor result = out.slice(0, bounds[g], bounds[g + 1]);
    if (prefers_library(call.context, rows, matrix) &&
        !can_multiply(call.context, rows, matrix, 2)) {
      at::mm_out(result, rows, matrix);
    } else {
      run_product(call.context, product_of_tensors(rows, matrix, result));
    }
  }
  out.slice(0, bounds.back()).zero_();
  return {std::move(out)};
}

void product_into_sum(const LayerContext& context, const at::Tensor& sum, const at::Tensor& left,
                      const at::Tensor& right, bool adds) {
  MILLRACE_CHECK(sum.size(0) == left.size(0) && sum.size(1) == right.size(1));
  if (runs_own_kernels(context) && can_multiply(context, left, right, 2, &sum)) {
    kernels::Matmul product = product_of_tensors(left, right, sum);
    if (adds) {
      product.output = product.output.accumulating();
    }
    run_product(context, product);
  } else {
    sum.addmm_(left, right, /*beta=*/adds ? 1 : 0);
  }
}

const CpuKernel kCpuGroupedMm("aten::_grouped_mm", &accepts_grouped_mm, &cpu_grouped_mm);
const CpuKernel kCpuMm("aten::mm", &accepts_mm, &cpu_mm);
const CpuKernel kCpuAddmm("aten::addmm", &accepts_addmm, &cpu_addmm);
const CpuKernel kCpuAddmmInPlace("aten::addmm_", &accepts_addmm_in_place, &cpu_addmm_in_place);
const CpuKernel kCpuBmm("aten::bmm", &accepts_bmm, &cpu_bmm);

}  // namespace

at::Tensor matrix_product(const LayerContext& context, const at::Tensor& left,
                          const at::Tensor& right, const at::Tensor& bias) {
  if (runs_own_kernels(context) && accepts_factors(context, left, right)) {
    return new_product(context, left, right, {bias});
  }
  const at::Tensor widened = right.to(left.scalar_type());
  return bias.defined() ? at::addmm(bias, left, widened) : at::mm(left, widened);
}

at::Tensor compact_product(const LayerContext& context, const at::Tensor& left,
                           const kernels::CompactMatrix& right, int64_t columns,
                           const at::Tensor& addend) {
  at::Tensor out = new_matrix(left.size(0), columns, left);
  multiply_compact_into(context, left, right, {addend}, out);
  return out;
}

bool multiplies_in_integers(const LayerContext& context, const kernels::CompactMatrix& right) {
  return context.kernels == CpuKernels::kInt8 &&
         right.format != kernels::CompactFormat::kBfloat16 &&
         right.format != kernels::CompactFormat::kFloat16;
}

void add_matrix_product(const LayerContext& context, const at::Tensor& sum, const at::Tensor& left,
                        const at::Tensor& right) {
  product_into_sum(context, sum, left, right, /*adds=*/!UnwrittenSums::take(sum));
}

void add_grouped_product(const LayerContext& context, const at::Tensor& sum, const at::Tensor& left,
                         const at::Tensor& right, const at::Tensor& ends) {
  const bool fits = is_cpu_float(sum, 3) && is_cpu_float(left, 2) && is_cpu_float(right, 2) &&
                    sum.stride(2) == 1 && sum.size(1) == left.size(0) &&
                    sum.size(2) == right.size(1) && left.size(1) == right.size(0);
  const std::vector<int64_t> bounds =
      fits ? group_bounds(ends, sum.size(0), left.size(1)) : std::vector<int64_t>();
  const bool adds = !UnwrittenSums::take(sum);
  if (bounds.empty()) {
    (adds ? sum : sum.zero_()).add_(at::_grouped_mm(left, right, ends));
  }
  for (std::size_t g = 0; g + 1 < bounds.size(); ++g) {
    const at::Tensor own = sum.select(0, static_cast<int64_t>(g));
    if (bounds[g] < bounds[g + 1]) {
      product_into_sum(context, own, left.slice(1, bounds[g], bounds[g + 1]),
                       right.slice(0, bounds[g], bounds[g + 1]), adds);
    } else if (!adds) {
      own.zero_();
    }
  }
}

at::Tensor new_matrix(int64_t rows, int64_t columns, const at::Tensor& like) {
  at::Tensor matrix = at::empty({rows, columns}, like.options());
  prefer_huge_pages(matrix.data_ptr(), matrix.nbytes());
  return matrix;
}

}  // namespace millrace::internal
