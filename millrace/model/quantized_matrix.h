// Quantized matrices: uint8 codes, and the description that turns them into values.
//
// Codes have the shape [..., rows, bytes per row]. Each row decodes by itself, so any operator that
// selects rows works on them. docs/model-folder.md lists the formats and the operators.
#pragma once

#include <ATen/core/Tensor.h>

#include <array>
#include <optional>
#include <string>
#include <utility>

#include "millrace/model/kernels/compact.h"

namespace millrace::internal {

struct QuantizedFormat {
  // Parses a name such as "q4_k" or "bnb_nf4/64". Throws Error(kInvalidArgument).
  explicit QuantizedFormat(const std::string& name);

  kernels::CompactBlock block() const { return kernels::compact_block(kind, block_elements); }
  // Throws Error(kInvalidArgument) unless `columns` is positive and of a plausible size.
  int64_t row_bytes(int64_t columns) const;

  kernels::CompactFormat kind = kernels::CompactFormat::kInt8;
  int64_t block_elements = 0;  // see kernels::compact_block()
};

// The 16-bit dtypes to which decoded values are rounded, in turn.
using Roundings = std::array<std::optional<at::ScalarType>, 2>;

// A matrix, or a stack of matrices.
class QuantizedMatrix {
 public:
  // Throws if the codes do not have the format's size, or a rounding does not have 16 bits.
  QuantizedMatrix(const at::Tensor& codes, const std::string& format, int64_t columns,
                  const Roundings& roundings, bool transposed = false);

  const at::Tensor& codes() const { return codes_; }
  // The last two sizes, after any transposition.
  int64_t rows() const { return transposed_ ? stored_columns_ : codes_.size(-2); }
  int64_t columns() const { return transposed_ ? codes_.size(-2) : stored_columns_; }
  bool is_rounded_to(at::ScalarType dtype) const;

  QuantizedMatrix t() const;
  QuantizedMatrix select(int64_t index) const;  // of a stack
  kernels::CompactMatrix compact() const;       // of one matrix on the CPU

  // Decodes it on the device of its codes. Temporaries hold only some of its rows.
  at::Tensor decode(at::ScalarType dtype) const;

 private:
  void decode_rows(const at::Tensor& rows, const at::Tensor& values) const;

  at::Tensor codes_;
  QuantizedFormat format_;
  int64_t stored_columns_;
  Roundings roundings_;
  bool transposed_;
};

// Decodes [blocks, bytes] into the contiguous `values`, [blocks, elements], with libtorch's
// operators on any device. They get the float32 results of the CPU's kernels, rounded once.
void decode_with_libtorch(const at::Tensor& blocks, const QuantizedFormat& format,
                          const at::Tensor& values);

// Returns the codes of a floating-point matrix on the CPU, in the format "int8" or "nf4". A mapped
// matrix is read in chunks, and does not stay resident.
at::Tensor quantize_matrix(const at::Tensor& matrix, const std::string& format);

// A constant of a graph that asks for a mapped matrix in one of these dtypes gets its codes in that
// format; see as_operand(). So a process quantizes only the matrices of its own layers.
inline constexpr std::array kQuantizingDtypes = {std::pair("int8", at::ScalarType::Bits8),
                                                 std::pair("nf4", at::ScalarType::Bits4x2)};
// Returns null for any other dtype.
const char* format_asked_by(at::ScalarType dtype);

}  // namespace millrace::internal
