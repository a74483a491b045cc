#include "millrace/model/compact_tensor.h"

#include <ATen/ops/empty.h>

#include "millrace/model/intra_op.h"

namespace millrace::internal {

std::optional<kernels::CompactMatrix> compact_matrix_of(const at::Tensor& tensor) {
  const at::ScalarType dtype = tensor.scalar_type();
  if (!is_16_bit_float(dtype) || !tensor.is_cpu() || tensor.layout() != at::kStrided ||
      tensor.is_neg() || tensor.dim() != 2 || tensor.numel() == 0 ||
      (tensor.stride(0) != 1 && tensor.stride(1) != 1)) {
    return std::nullopt;
  }
  const bool transposed = tensor.stride(1) != 1;
  return kernels::CompactMatrix{
      dtype == at::kHalf ? kernels::CompactFormat::kFloat16 : kernels::CompactFormat::kBfloat16,
      static_cast<const uint8_t*>(tensor.const_data_ptr()),
      tensor.stride(transposed ? 1 : 0) * tensor.element_size(), transposed};
}

at::Tensor decode_matrix(const kernels::CompactMatrix& matrix, int64_t rows, int64_t columns) {
  if (matrix.transposed) {
    kernels::CompactMatrix stored = matrix;
    stored.transposed = false;
    return decode_matrix(stored, columns, rows).t();
  }
  at::Tensor result = at::empty({rows, columns}, at::kFloat);
  float* to = result.data_ptr<float>();
  parallel_ranges(rows, columns, [&](int64_t begin, int64_t end) {
    kernels::decode_rows(matrix.from(begin, 0), end - begin, columns, to + begin * columns,
                         columns);
  });
  return result;
}

}  // namespace millrace::internal
