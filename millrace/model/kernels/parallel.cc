#include "millrace/model/kernels/parallel.h"

#include <algorithm>

#include "millrace/model/kernels/compact.h"
#include "millrace/model/kernels/compiled.h"
#include "millrace/model/kernels/thread_shares.h"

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
  const int64_t tile = product.on_matrix_unit || product.in_integers ? 2 * kCompactAlignment : 1;
  const Work rows{size.rows, multiply_add_flops(size.columns, size.depth), tile};
  const Work columns{size.columns, multiply_add_flops(size.rows, size.depth),
                     std::max(tile, kCompactAlignment)};
  for_balanced_ranges(threads, by_rows ? rows : columns, [&](WorkRange range) {
    const int64_t row = by_rows ? range.first : 0;
    const int64_t column = by_rows ? 0 : range.first;
    Matmul part = product;
    (by_rows ? part.size.rows : part.size.columns) = range.count;
    part.left = product.left.from(row, 0);
    part.output = product.output.from(row, column);
    part.epilogue = product.epilogue.from(row * product.output.stride + column);
    visit(part, column);
  });
}

}  // namespace

Work product_columns(const ProductSize& size) {
  constexpr int64_t kWidestPanel = 64;
  return {size.columns, multiply_add_flops(size.rows, size.depth), kWidestPanel};
}

void parallel_matmul(const Threads& threads, const Matmul& product, InstructionSet set) {
  if (set == instruction_sets().back() && run_compiled(threads, product)) {
    return;
  }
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

void parallel_pointwise(const Threads& threads, std::span<const PointwiseValue> program,
                        int64_t count) {
  constexpr int64_t kElementAlignment = 512;
  const int64_t width = reduced_width(program);
  for_ranges(threads, {count, kElementFlops, width > 0 ? width : kElementAlignment},
             [&](WorkRange range) { pointwise_range(program, range.first, range.end()); });
}

}  // namespace millrace::kernels
