#include "millrace/model/quantized_matrix.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <ATen/record_function.h>
#include <fmt/format.h>
#include <sys/mman.h>

#include <algorithm>
#include <charconv>
#include <map>
#include <new>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/model/compact_tensor.h"
#include "millrace/model/intra_op.h"
#include "millrace/model/mapped_tensor.h"

namespace millrace::internal {
namespace {

constexpr int64_t kMostQuantizedColumns = int64_t{1} << 31;
constexpr int64_t kHostChunkElements = 1 << 20;
constexpr int64_t kDeviceChunkElements = 1 << 24;  // each chunk costs some kernel launches

// Unlike the heap, a mapping goes back to the system when it is freed.
at::Tensor new_codes(int64_t rows, int64_t row_bytes) {
  const auto length = static_cast<std::size_t>(rows * row_bytes);
  void* memory =
      ::mmap(nullptr, length, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED) {
    throw std::bad_alloc();
  }
  const auto unmap = [length](void* data) { ::munmap(data, length); };
  return at::from_blob(memory, {rows, row_bytes}, unmap, at::dtype(at::kByte));
}

kernels::FloatFormat kernel_rounding(std::optional<at::ScalarType> dtype) {
  return float_format(dtype.value_or(at::kFloat));
}

}  // namespace

QuantizedFormat::QuantizedFormat(const std::string& name) {
  using enum kernels::CompactFormat;
  static const std::map<std::string, kernels::CompactFormat> kinds = {
      {"int8", kInt8},         {"nf4", kNf4},      {"bnb_nf4", kBnbNf4}, {"bnb_fp4", kBnbFp4},
      {"bnb_int8", kBnbInt8},  {"fp8_e4m3", kFp8}, {"q8_0", kGgufQ8},    {"q5_0", kGgufQ5},
      {"q5_1", kGgufQ5Offset}, {"q4_k", kGgufQ4K}, {"q5_k", kGgufQ5K},   {"q6_k", kGgufQ6K}};
  const std::size_t slash = name.find('/');
  const auto found = kinds.find(name.substr(0, slash));
  bool is_valid =
      found != kinds.end() && kernels::has_any_block(found->second) == (slash != std::string::npos);
  if (is_valid && slash != std::string::npos) {
    const char* end = name.data() + name.size();
    is_valid = std::from_chars(name.data() + slash + 1, end, block_elements).ptr == end &&
               block_elements > 0 && block_elements <= kMostQuantizedColumns;
  }
  if (!is_valid) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected the quantized format int8, nf4, bnb_nf4/BLOCK, "
                            "bnb_fp4/BLOCK, bnb_int8/BLOCK, "
                            "fp8_e4m3/BLOCK, q8_0, q5_0, q5_1, q4_k, q5_k or q6_k, found {}",
                            in_quotes(name)));
  }
  kind = found->second;
}

int64_t QuantizedFormat::row_bytes(int64_t columns) const {
  if (columns < 1 || columns > kMostQuantizedColumns) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("a quantized matrix cannot have {} columns", columns));
  }
  return kernels::compact_bytes(kind, columns, block_elements);
}

QuantizedMatrix::QuantizedMatrix(const at::Tensor& codes, const std::string& format,
                                 int64_t columns, const Roundings& roundings, bool transposed)
    : format_(format), stored_columns_(columns), roundings_(roundings), transposed_(transposed) {
  const int64_t bytes = format_.row_bytes(columns);
  TORCH_CHECK(codes.scalar_type() == at::kByte && codes.dim() > 0 && codes.size(-1) == bytes,
              "expected uint8 rows of ", bytes, " bytes for ", columns, " elements of ", format,
              ", found ", codes.scalar_type(), " ", codes.sizes());
  for (const std::optional<at::ScalarType> dtype : roundings) {
    TORCH_CHECK(!dtype || is_16_bit_float(*dtype), "expected a rounding to bfloat16 or float16");
  }
  codes_ = codes.stride(-1) == 1 ? codes : codes.contiguous();
}

bool QuantizedMatrix::is_rounded_to(at::ScalarType dtype) const {
  return roundings_[0] == dtype || roundings_[1] == dtype;
}

QuantizedMatrix QuantizedMatrix::t() const {
  QuantizedMatrix result = *this;
  result.transposed_ = !transposed_;
  return result;
}

QuantizedMatrix QuantizedMatrix::select(int64_t index) const {
  QuantizedMatrix result = *this;
  result.codes_ = codes_.select(0, index);
  return result;
}

kernels::CompactMatrix QuantizedMatrix::compact() const {
  MILLRACE_CHECK(codes_.is_cpu() && codes_.dim() == 2);
  return {.format = format_.kind,
          .data = codes_.const_data_ptr<uint8_t>(),
          .stride_bytes = codes_.stride(0),
          .transposed = transposed_,
          .block_elements = format_.block_elements,
          .roundings = {kernel_rounding(roundings_[0]), kernel_rounding(roundings_[1])}};
}

// On a device, the last operator writes `values` itself unless that would skip a rounding.
void QuantizedMatrix::decode_rows(const at::Tensor& rows, const at::Tensor& values) const {
  if (rows.is_cpu()) {
    QuantizedMatrix part = *this;
    part.codes_ = rows;
    part.transposed_ = false;
    values.copy_(decode_matrix(part.compact(), rows.size(0), stored_columns_));
    return;
  }
  const kernels::CompactBlock block = format_.block();
  const at::Tensor blocks = rows.reshape({-1, block.bytes});
  const int64_t padded_columns = rows.size(1) / block.bytes * block.elements;
  const at::ScalarType last = values.scalar_type();
  const at::ScalarType second = roundings_[1].value_or(roundings_[0].value_or(last));
  const at::ScalarType first = roundings_[0].value_or(second);
  const bool is_direct = first == last && second == last && padded_columns == stored_columns_;
  const at::Tensor decoded =
      is_direct ? values : at::empty({rows.size(0), padded_columns}, rows.options().dtype(first));
  decode_with_libtorch(blocks, format_, decoded.view({-1, block.elements}));
  if (!is_direct) {
    values.copy_(decoded.narrow(1, 0, stored_columns_).to(second));
  }
}

at::Tensor QuantizedMatrix::decode(at::ScalarType dtype) const {
  TORCH_CHECK(at::isFloatingType(dtype), "expected a floating-point dtype, found ", dtype);
  std::vector<int64_t> shape = codes_.sizes().vec();
  shape.back() = stored_columns_;
  const at::Tensor result = at::empty(shape, codes_.options().dtype(dtype));
  const int64_t count = result.numel() / stored_columns_;
  const at::Tensor from = codes_.reshape({count, codes_.size(-1)});
  const at::Tensor to = result.view({count, stored_columns_});
  const int64_t chunk = codes_.is_cpu() ? kHostChunkElements : kDeviceChunkElements;
  const int64_t step = std::max<int64_t>(1, chunk / stored_columns_);
  for (int64_t first = 0; first < count; first += step) {
    decode_rows(from.slice(0, first, first + step), to.slice(0, first, first + step));
  }
  return transposed_ ? result.transpose(-2, -1) : result;
}

at::Tensor quantize_matrix(const at::Tensor& matrix, const std::string& format) {
  const QuantizedFormat parsed(format);
  MILLRACE_CHECK(parsed.kind == kernels::CompactFormat::kInt8 ||
                 parsed.kind == kernels::CompactFormat::kNf4);
  MILLRACE_CHECK(matrix.is_floating_point() && matrix.dim() == 2 && matrix.numel() > 0);
  const at::DisableRecordFunctionGuard unrecorded;  // this is no part of the pass that triggers it
  const int64_t rows = matrix.size(0);
  const int64_t columns = matrix.size(1);
  const int64_t row_bytes = parsed.row_bytes(columns);
  const int64_t step = std::clamp<int64_t>(kHostChunkElements / columns, 1, rows);
  at::Tensor result = new_codes(rows, row_bytes);
  auto* codes = result.data_ptr<uint8_t>();
  const at::Tensor chunk = at::empty({step, columns}, at::kFloat);
  const float* values = chunk.const_data_ptr<float>();
  for (int64_t first = 0; first < rows; first += step) {
    const int64_t count = std::min(step, rows - first);
    copy_initial(chunk.narrow(0, 0, count), matrix.narrow(0, first, count));
    parallel_ranges(count, columns, [&](int64_t begin, int64_t end) {
      for (int64_t i = begin; i < end; ++i) {
        kernels::quantize_row(parsed.kind, values + i * columns, columns,
                              codes + (first + i) * row_bytes);
      }
    });
  }
  return result;
}

const char* format_asked_by(at::ScalarType dtype) {
  for (const auto& [format, own] : kQuantizingDtypes) {
    if (own == dtype) {
      return format;
    }
  }
  return nullptr;
}

}  // namespace millrace::internal
