#include "millrace/runtime/stage/boundary_message.h"

#include <ATen/ops/empty.h>
#include <c10/util/safe_numerics.h>

#include <algorithm>
#include <cstring>
#include <span>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/model/device.h"

namespace millrace {
namespace {

std::vector<int64_t> shape_header(const at::Tensor& tensor) {
  std::vector<int64_t> shape = {tensor.dim()};
  shape.append_range(tensor.sizes());
  return shape;
}

// Removes an integer of the shape from the front of `bytes`.
int64_t take_shape_integer(std::span<const std::byte>& bytes) {
  int64_t value = 0;
  MILLRACE_CHECK(bytes.size() >= sizeof(value), "a compressed message ends within its shape");
  std::memcpy(&value, bytes.data(), sizeof(value));
  MILLRACE_CHECK(value >= 0, "a compressed message has a negative size");
  bytes = bytes.subspan(sizeof(value));
  return value;
}

std::vector<int64_t> take_boundary_shape(const TensorSpec& spec, int64_t samples,
                                         std::span<const std::byte>& bytes) {
  std::vector<int64_t> shape;
  if (spec.dynamic) {
    for (int64_t left = take_shape_integer(bytes); left > 0; --left) {
      shape.push_back(take_shape_integer(bytes));
    }
  } else {
    shape.push_back(samples);
    shape.insert(shape.end(), spec.sample_shape.begin(), spec.sample_shape.end());
  }
  return shape;
}

// Checked before anything is allocated.
bool shape_fits_block(const std::vector<int64_t>& shape, const Codec& codec, int64_t bytes) {
  constexpr uint64_t kMaxValues = uint64_t{1} << 48U;  // so that no codec's size overflows
  uint64_t values = 0;
  return !c10::safe_multiplies_u64(shape, &values) && values <= kMaxValues &&
         codec.wire_bytes(static_cast<int64_t>(values)) == bytes;
}

}  // namespace

bool is_compressible(const TensorSpec& spec) {
  return spec.dtype == at::kFloat && spec.has_gradient;
}

at::Tensor encode_boundary(const Codec& codec, const TensorSpec& spec, const at::Tensor& tensor) {
  MILLRACE_CHECK(tensor.scalar_type() == at::kFloat, "codecs encode float32");
  const at::Tensor values = on_host(tensor).contiguous();
  const std::vector<int64_t> shape = spec.dynamic ? shape_header(values) : std::vector<int64_t>();
  const std::span<const std::byte> header = std::as_bytes(std::span<const int64_t>(shape));
  at::Tensor message =
      at::empty({std::ssize(header) + codec.wire_bytes(values.numel())}, at::kByte);
  const std::span<std::byte> bytes(static_cast<std::byte*>(message.data_ptr()), message.nbytes());
  std::copy(header.begin(), header.end(), bytes.begin());
  codec.encode({values.const_data_ptr<float>(), static_cast<std::size_t>(values.numel())},
               bytes.subspan(header.size()));
  return message;
}

at::Tensor encode_sparse_gradient(const Sparsifier& codec, const at::Tensor& forward_message,
                                  const at::Tensor& gradient) {
  const at::Tensor values = on_host(gradient).contiguous();
  at::Tensor message = on_host(forward_message).clone();
  const std::span<std::byte> bytes(static_cast<std::byte*>(message.data_ptr()), message.nbytes());
  const auto block_bytes = static_cast<std::size_t>(codec.wire_bytes(values.numel()));
  MILLRACE_CHECK(block_bytes <= bytes.size(), "a gradient is larger than its tensor");
  codec.replace_values({values.const_data_ptr<float>(), static_cast<std::size_t>(values.numel())},
                       bytes.last(block_bytes));
  return message;
}

at::Tensor decode_boundary(const Codec& codec, const TensorSpec& spec, int64_t samples,
                           const at::Tensor& message) {
  MILLRACE_CHECK(message.scalar_type() == at::kByte, "a boundary tensor arrived uncompressed");
  const at::Tensor host = on_host(message);
  std::span<const std::byte> bytes(static_cast<const std::byte*>(host.const_data_ptr()),
                                   host.nbytes());
  const std::vector<int64_t> shape = take_boundary_shape(spec, samples, bytes);
  MILLRACE_CHECK(shape_fits_block(shape, codec, std::ssize(bytes)),
                 "a compressed message does not fit its shape");
  at::Tensor tensor = at::empty(shape, at::kFloat);
  codec.decode(bytes, {tensor.data_ptr<float>(), static_cast<std::size_t>(tensor.numel())});
  return tensor;
}

at::Tensor encode_distinct_rows(const at::Tensor& tensor) {
  constexpr int64_t kCacheLine = 64;  // looking up shorter rows takes longer than sending them
  if (!tensor.is_cpu() || !tensor.is_floating_point() || !tensor.is_contiguous() ||
      tensor.dim() < 2 || tensor.size(-1) * tensor.element_size() < kCacheLine) {
    return tensor;
  }
  const std::string_view all(static_cast<const char*>(tensor.const_data_ptr()), tensor.nbytes());
  const std::size_t row_bytes = tensor.size(-1) * tensor.element_size();
  std::unordered_map<std::string_view, int32_t> distinct;
  std::vector<int32_t> indices;
  for (std::size_t first = 0; first < all.size(); first += row_bytes) {
    indices.push_back(
        distinct.try_emplace(all.substr(first, row_bytes), static_cast<int32_t>(distinct.size()))
            .first->second);
  }
  const std::vector<int64_t> shape = shape_header(tensor);
  const std::size_t bytes =
      std::span(shape).size_bytes() + std::span(indices).size_bytes() + distinct.size() * row_bytes;
  if (bytes >= all.size()) {
    return tensor;
  }
  at::Tensor message = at::empty({static_cast<int64_t>(bytes)}, at::kByte);
  auto* rows = static_cast<std::byte*>(message.data_ptr());
  rows = std::ranges::copy(std::as_bytes(std::span(shape)), rows).out;
  rows = std::ranges::copy(std::as_bytes(std::span(indices)), rows).out;
  for (const auto& [row, index] : distinct) {
    std::memcpy(rows + index * row_bytes, row.data(), row_bytes);
  }
  return message;
}

at::Tensor decode_distinct_rows(at::ScalarType dtype, const at::Tensor& message) {
  const at::Tensor host = on_host(message);
  std::span<const std::byte> bytes(static_cast<const std::byte*>(host.const_data_ptr()),
                                   host.nbytes());
  const std::vector<int64_t> shape =
      take_boundary_shape({.sample_shape = {}, .dynamic = true}, 0, bytes);
  uint64_t count = 0;
  MILLRACE_CHECK(!shape.empty() && shape.back() > 0 && shape.back() <= std::ssize(bytes) &&
                     !c10::safe_multiplies_u64(shape.begin(), shape.end() - 1, &count) &&
                     count <= bytes.size() / sizeof(int32_t),
                 "a message of rows does not fit its shape");
  const std::size_t row_bytes = shape.back() * c10::elementSize(dtype);
  const std::span rows = bytes.subspan(count * sizeof(int32_t));
  at::Tensor tensor = at::empty(shape, dtype);
  auto* const values = static_cast<std::byte*>(tensor.data_ptr());
  for (uint64_t row = 0; row < count; ++row) {
    uint32_t index = 0;
    std::memcpy(&index, &bytes[row * sizeof(index)], sizeof(index));
    MILLRACE_CHECK(index < rows.size() / row_bytes, "a message lacks one of its rows");
    std::memcpy(values + row * row_bytes, &rows[index * row_bytes], row_bytes);
  }
  return tensor;
}

}  // namespace millrace
