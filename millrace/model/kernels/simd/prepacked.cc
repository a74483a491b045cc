// The panels lie in the order of their use, so a matrix that exceeds the L2 cache is read as one
// sequential stream. All rows take their turn with a panel before the next one is read.
#include "millrace/model/kernels/prepacked.h"

#include "millrace/model/kernels/simd/tile.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

// A block of the left operand and a panel stay in the L2 cache.
constexpr int64_t kPrepackedRows = 48;
constexpr int64_t kPrepackedDepth = 1024;
// A matrix of up to 256 KB stays there whole.
constexpr int64_t kCachedMatrixFloats = 1 << 16;

}  // namespace

PrepackedMatrix prepack(const MatrixView& matrix, int64_t depth, int64_t columns) {
  const int64_t padded = round_up(columns, kPanelColumns);
  // With room for the panel that the last one prefetches.
  const auto memory = std::make_shared<Scratch>(depth * (padded + kPanelColumns));
  for (int64_t k = 0; k < depth; k += kPrepackedDepth) {
    pack_panels(matrix.from(k, 0), std::min(kPrepackedDepth, depth - k), columns,
                memory->data() + k * padded);
  }
  return {depth, columns, {memory, memory->data()}};
}

void multiply_prepacked(int64_t rows, const MatrixView& left, const PrepackedMatrix& right,
                        const ProductOutput& output) {
  if (right.depth <= kPrepackedDepth && right.depth * right.columns <= kCachedMatrixFloats) {
    // Needs no prefetching, and writes the output along its rows.
    multiply_block({rows, right.columns, right.depth}, left,
                   Panels{right.panels.get(), kPanelColumns, right.depth * kPanelColumns}, output);
    return;
  }
  for (int64_t i = 0; i < rows; i += kPrepackedRows) {
    const float* panel = right.panels.get();
    for (int64_t k = 0; k < right.depth; k += kPrepackedDepth) {
      const int64_t depth = std::min(kPrepackedDepth, right.depth - k);
      const int64_t floats = depth * kPanelColumns;
      const ProductOutput to = k == 0 ? output : output.accumulating();
      for (int64_t j = 0; j < right.columns; j += kPanelColumns, panel += floats) {
        Prefetcher next({panel + floats}, 1, floats);
        const ProductSize size{std::min(kPrepackedRows, rows - i),
                               std::min(kPanelColumns, right.columns - j), depth};
        multiply_block(size, left.from(i, k), Panels{panel, kPanelColumns, floats}, to.from(i, j),
                       &next);
      }
    }
  }
}

}  // namespace millrace::kernels::MILLRACE_TARGET
