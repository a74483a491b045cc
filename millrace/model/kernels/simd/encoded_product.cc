#include "millrace/model/kernels/simd/encoded_product.h"

#include <sys/mman.h>

#include <cstdlib>

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

// Clips the sizes to the room, and fills it with zeros if they do not cover it.
bool pad_piece(int64_t& rows, int64_t& columns, const PieceRoom& room) {
  rows = std::min(rows, room.rows);
  columns = std::min(columns, room.columns);
  const bool is_partial = rows < room.rows || columns < room.columns;
  if (is_partial) {
    std::fill_n(room.data, room.rows * room.columns, 0.0F);
  }
  return is_partial;
}

}  // namespace

// In one huge page, the blocks do not compete for sets of the L2 cache.
float* encoded_product_memory() {
  constexpr std::size_t kHugePage = 2 << 20;
  static_assert(sizeof(float) * (kEncodedLeftWords + kEncodedRightWords) <= kHugePage);
  struct Page {
    void* data = ::operator new (kHugePage, std::align_val_t{kHugePage});
    Page() { ::madvise(data, kHugePage, MADV_HUGEPAGE); }
    ~Page() { ::operator delete (data, std::align_val_t{kHugePage}); }
  };
  thread_local const Page page;
  return static_cast<float*>(page.data);
}

MatrixView piece_of(const MatrixView& matrix, int64_t rows, int64_t columns,
                    const PieceRoom& room) {
  const bool is_partial = pad_piece(rows, columns, room);
  if (matrix.column_stride == 1 && !is_partial) {
    return matrix;
  }
  MILLRACE_TARGET::copy_into_rows(matrix, rows, columns, room.data, room.columns);
  return {room.data, room.columns};
}

MatrixView piece_of(const CompactMatrix& matrix, int64_t rows, int64_t columns,
                    const PieceRoom& room) {
  pad_piece(rows, columns, room);
  if (matrix.transposed) {
    decode_rows(matrix, columns, rows, room.spare, room.rows);
    transpose(room.spare, room.rows, columns, rows, room.data, room.columns, Write::kExact);
  } else {
    decode_rows(matrix, rows, columns, room.data, room.columns);
  }
  return {room.data, room.columns};
}

}  // namespace millrace::kernels::MILLRACE_TARGET
