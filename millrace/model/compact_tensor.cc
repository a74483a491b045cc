#include "millrace/model/compact_tensor.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <ATen/record_function.h>
#include <sys/mman.h>

#include <algorithm>
#include <new>

#include "millrace/base/error.h"
#include "millrace/kernels/threads.h"
#include "millrace/model/intra_op.h"
#include "millrace/model/mapped_tensor.h"

namespace millrace::internal {
namespace {

// libtorch expects a byte per element. Pages beyond the codes are never touched, so they take no
// memory. Unlike the heap, a mapping also goes back to the system when it is freed.
at::Tensor new_quantized_matrix(int64_t rows, int64_t columns, at::ScalarType dtype) {
  const int64_t bytes =
      rows * std::max(columns, kernels::compact_bytes(compact_format_of(dtype), columns));
  const auto length = static_cast<std::size_t>(bytes);
  void* memory =
      ::mmap(nullptr, length, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED) {
    throw std::bad_alloc();
  }
  const auto unmap = [length](void* data) { ::munmap(data, length); };
  return at::from_blob(memory, {bytes}, unmap, at::dtype(dtype))
      .as_strided({rows, columns}, {columns, 1});
}

kernels::Work pass_over_rows(int64_t rows, int64_t columns) {
  return {rows, static_cast<double>(columns) * kernels::kElementFlops};
}

}  // namespace

kernels::CompactFormat compact_format_of(at::ScalarType dtype) {
  if (is_quantized_dtype(dtype)) {
    return dtype == kInt8Dtype ? kernels::CompactFormat::kInt8 : kernels::CompactFormat::kNf4;
  }
  return dtype == at::kHalf ? kernels::CompactFormat::kFloat16 : kernels::CompactFormat::kBfloat16;
}

bool can_quantize(const at::Tensor& tensor) {
  return tensor.is_floating_point() && tensor.dim() == 2 &&
         std::min(tensor.size(0), tensor.size(1)) >= kernels::kQuantizedBlock;
}

at::Tensor quantize_matrix(const at::Tensor& matrix, at::ScalarType dtype) {
  MILLRACE_CHECK(can_quantize(matrix) && is_quantized_dtype(dtype));
  const at::DisableRecordFunctionGuard unrecorded;  // this is no part of the pass that triggers it
  constexpr int64_t kChunkElements = 1 << 20;
  const kernels::CompactFormat format = compact_format_of(dtype);
  const int64_t rows = matrix.size(0);
  const int64_t columns = matrix.size(1);
  const int64_t step = std::clamp<int64_t>(kChunkElements / columns, 1, rows);
  at::Tensor result = new_quantized_matrix(rows, columns, dtype);
  auto* codes = static_cast<uint8_t*>(result.data_ptr());
  const at::Tensor chunk = at::empty({step, columns}, at::kFloat);
  const float* values = chunk.const_data_ptr<float>();
  for (int64_t first = 0; first < rows; first += step) {
    const int64_t count = std::min(step, rows - first);
    copy_initial(chunk.narrow(0, 0, count), matrix.narrow(0, first, count));
    const auto quantize = [&](kernels::WorkRange range) {
      for (int64_t i = range.first; i < range.end(); ++i) {
        kernels::quantize_row(format, values + i * columns, columns,
                              codes + (first + i) * kernels::compact_bytes(format, columns));
      }
    };
    kernels::for_ranges(intra_op_threads(), pass_over_rows(count, columns), quantize);
  }
  return result;
}

std::optional<kernels::CompactMatrix> compact_matrix_of(const at::Tensor& tensor) {
  const at::ScalarType dtype = tensor.scalar_type();
  if (!(is_16_bit_float(dtype) || is_quantized_dtype(dtype)) || !tensor.is_cpu() ||
      tensor.layout() != at::kStrided || tensor.is_neg() || tensor.dim() != 2 ||
      tensor.numel() == 0 || (tensor.stride(0) != 1 && tensor.stride(1) != 1)) {
    return std::nullopt;
  }
  const bool transposed = tensor.stride(1) != 1;
  const int64_t outer = transposed ? 1 : 0;
  const kernels::CompactFormat format = compact_format_of(dtype);
  const int64_t stride_bytes = kernels::compact_bytes(format, tensor.stride(outer));
  if (is_quantized_dtype(dtype)) {
    TORCH_CHECK(
        tensor.storage_offset() == 0 && tensor.is_non_overlapping_and_dense() &&
            std::cmp_less_equal(tensor.size(outer) * stride_bytes, tensor.storage().nbytes()),
        "expected a whole quantized matrix");
  }
  return kernels::CompactMatrix{format, static_cast<const uint8_t*>(tensor.const_data_ptr()),
                                stride_bytes, transposed};
}

at::Tensor decode_matrix(const kernels::CompactMatrix& matrix, int64_t rows, int64_t columns) {
  if (matrix.transposed) {
    kernels::CompactMatrix stored = matrix;
    stored.transposed = false;
    return decode_matrix(stored, columns, rows).t();
  }
  at::Tensor result = at::empty({rows, columns}, at::kFloat);
  float* to = result.data_ptr<float>();
  const auto decode = [&](kernels::WorkRange range) {
    kernels::decode_rows(matrix.from(range.first, 0), range.count, columns,
                         to + range.first * columns, columns);
  };
  kernels::for_ranges(intra_op_threads(), pass_over_rows(rows, columns), decode);
  return result;
}

at::Tensor decode_tensor(const at::Tensor& tensor, at::ScalarType dtype) {
  if (!is_quantized_dtype(tensor.scalar_type())) {
    return tensor.to(dtype);
  }
  return decode_matrix(compact_matrix_of(tensor).value(), tensor.size(0), tensor.size(1)).to(dtype);
}

}  // namespace millrace::internal
