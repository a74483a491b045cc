#include "millrace/model/exec/zero_rows.h"

#include <ATen/InferSize.h>
#include <ATen/ops/tensor.h>

#include <algorithm>
#include <cstring>
#include <span>
#include <utility>
#include <vector>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/kernels/threads.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::internal {
namespace {

bool is_row_matrix(const at::Tensor& tensor) {
  return is_cpu_float_or_half(tensor) && tensor.dim() == 2 && tensor.stride(1) == 1;
}

// Calls `visit` with the bits of a row's elements.
template <typename Visit>
bool with_row_bits(const at::Tensor& matrix, int64_t row, const Visit& visit) {
  const void* data = matrix.const_data_ptr();
  const int64_t offset = row * matrix.stride(0);
  const auto count = static_cast<std::size_t>(matrix.size(1));
  return matrix.scalar_type() == at::kFloat
             ? visit(std::span(static_cast<const uint32_t*>(data) + offset, count))
             : visit(std::span(static_cast<const uint16_t*>(data) + offset, count));
}

// Looks at a cache line at a time, so a row with a gradient costs one load.
bool is_zero_row(const at::Tensor& matrix, int64_t row) {
  return with_row_bits(matrix, row, []<typename Bits>(std::span<const Bits> elements) {
    constexpr std::size_t kLine = 64 / sizeof(Bits);
    Bits any = 0;
    for (std::size_t first = 0; first < elements.size() && any == 0; first += kLine) {
      for (const Bits bits : elements.subspan(first, std::min(kLine, elements.size() - first))) {
        any |= static_cast<Bits>(bits << 1U);  // without the sign
      }
    }
    return any == 0;
  });
}

bool is_finite_row(const at::Tensor& matrix, int64_t row) {
  const at::ScalarType dtype = matrix.scalar_type();
  const uint32_t exponent = dtype == at::kFloat ? 0x7f800000 : dtype == at::kHalf ? 0x7c00 : 0x7f80;
  return with_row_bits(matrix, row, [exponent](auto elements) {
    return std::ranges::count_if(
               elements, [exponent](uint32_t bits) { return (bits & exponent) == exponent; }) == 0;
  });
}

// Whether the row is zero in the only matrix, or else zero in one and finite in the other.
bool adds_nothing(at::TensorList matrices, int64_t row) {
  if (is_zero_row(matrices.front(), row)) {
    return matrices.size() == 1 || is_finite_row(matrices.back(), row);
  }
  return matrices.size() > 1 && is_zero_row(matrices.back(), row) &&
         is_finite_row(matrices.front(), row);
}

// Returns the rows that add something, and at least one, if the others are enough to pay for
// gathering. A row's share of the product is the outer product of `inner` and `outer` elements.
std::optional<std::vector<int64_t>> nonzero_rows(at::TensorList matrices, int64_t inner,
                                                 int64_t outer) {
  const double least_share = kernels::kElementFlops * static_cast<double>(inner + outer) /
                             (2 * static_cast<double>(inner * outer));
  if (least_share >= 1) {
    return std::nullopt;
  }
  const int64_t count = matrices.front().size(0);
  std::vector<int64_t> rows;
  rows.reserve(count);
  for (int64_t row = 0; row < count; ++row) {
    if (!adds_nothing(matrices, row)) {
      rows.push_back(row);
    }
  }
  rows.resize(std::max<std::size_t>(1, rows.size()));
  const auto zeros = static_cast<double>(count - std::ssize(rows));
  return zeros > least_share * static_cast<double>(count) ? std::optional(std::move(rows))
                                                          : std::nullopt;
}

// Both matrices are contiguous.
void scatter_rows(const at::Tensor& from, const std::vector<int64_t>& rows, const at::Tensor& to) {
  const auto* in = static_cast<const std::byte*>(from.const_data_ptr());
  auto* out = static_cast<std::byte*>(to.data_ptr());
  const int64_t bytes = to.size(1) * to.element_size();
  parallel_ranges(std::ssize(rows), to.size(1), [&](int64_t begin, int64_t end) {
    for (int64_t r = begin; r < end; ++r) {
      std::memcpy(out + rows[r] * bytes, in + r * bytes, bytes);
    }
  });
}

// For a weight's gradient, which sums over the rows of both factors.
bool sum_nonzero_rows(c10::IValue& left, c10::IValue& right,
                      const std::function<void()>& multiply) {
  const Tensors factors = {left.toTensor().t(), right.toTensor()};
  if (!std::ranges::all_of(factors, is_row_matrix) || factors[0].size(0) != factors[1].size(0)) {
    return false;
  }
  const auto rows = nonzero_rows(factors, factors[0].size(1), factors[1].size(1));
  if (!rows) {
    return false;
  }
  const at::Tensor indices = at::tensor(*rows, at::kLong);
  left = factors[0].index_select(0, indices).t();
  right = factors[1].index_select(0, indices);
  multiply();
  return true;
}

// For an input's gradient, which has a row for each of the left factor's.
bool map_nonzero_rows(const ProductArguments& places, torch::jit::Stack& stack,
                      const std::function<void()>& multiply) {
  const at::Tensor left = stack[places.left].toTensor();
  // A quantized matrix is taken as square.
  const int64_t columns = places.right ? stack[*places.right].toTensor().size(-1) : left.size(1);
  const auto rows = nonzero_rows(left, left.size(1), columns);
  if (!rows) {
    return false;
  }
  std::vector<int64_t> sizes = {left.size(0), columns};
  if (places.sizes && !stack[*places.sizes].isNone()) {
    sizes = at::infer_size(stack[*places.sizes].toIntVector(), left.size(0) * columns);
  }
  const at::Tensor indices = at::tensor(*rows, at::kLong);
  at::Tensor result;
  if (places.addend && !stack[*places.addend].isNone()) {
    const at::Tensor& addend = stack[*places.addend].toTensor();
    if (addend.sizes() != sizes || !addend.is_contiguous() || addend.dtype() != left.dtype()) {
      return false;
    }
    result = (is_exclusive(addend) ? addend : addend.clone()).view({-1, columns});
    stack[*places.addend] = result.index_select(0, indices);
  }
  if (places.sizes) {
    stack[*places.sizes] = c10::IValue();
  }
  stack[places.left] = left.index_select(0, indices);
  multiply();
  const at::Tensor product = stack.front().toTensor().contiguous();
  result = result.defined() ? result : product.new_zeros({left.size(0), product.size(1)});
  scatter_rows(product, *rows, result);
  stack.front() = places.sizes ? result.view(sizes) : result;
  return true;
}

}  // namespace

std::optional<ProductArguments> product_arguments(const GraphNode& node) {
  const GraphList& given = node.arguments;
  if (node.op == "aten::mm") {
    return ProductArguments{.left = 0, .right = 1};
  }
  if (node.op == "millrace::add_mm") {
    return ProductArguments{.left = 1, .right = 2, .addend = 0, .sizes = 3};
  }
  if (node.op == "millrace::quantized_mm" && is_none(given.at(8))) {  // without groups
    return ProductArguments{.left = 6, .addend = 7};
  }
  const bool is_in_place = node.op == "aten::addmm_";
  if ((is_in_place || node.op == "aten::addmm") && equals_integer(given.at(3), 1) &&
      equals_integer(given.at(4), 1)) {
    return ProductArguments{.left = 1, .right = 2, .addend = 0, .is_in_place = is_in_place};
  }
  return std::nullopt;
}

bool multiply_nonzero_rows(const ProductArguments& places, torch::jit::Stack& stack,
                           const std::function<void()>& multiply) {
  const at::Tensor& left = stack[places.left].toTensor();
  if (!is_cpu_float_or_half(left) || left.dim() != 2) {
    return false;
  }
  if (left.stride(1) == 1) {
    return !places.is_in_place && map_nonzero_rows(places, stack, multiply);
  }
  return places.right && sum_nonzero_rows(stack[places.left], stack[*places.right], multiply);
}

}  // namespace millrace::internal
