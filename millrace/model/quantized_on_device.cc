// Decodes quantized blocks with libtorch's operators. kernels/simd/compact.cc describes the
// layouts.
#include <ATen/TensorOperators.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/mul.h>
#include <ATen/ops/tensor.h>

#include <functional>
#include <map>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/quantized_matrix.h"

namespace millrace::internal {
namespace {

// Returns a table on the device, where it stays. The one upload blocks, so any stream may read it.
at::Tensor table_on(at::Device device, const std::string& name,
                    const std::function<at::Tensor()>& make) {
  static std::mutex mutex;
  // Never destroyed, because a device may have shut down by then.
  static auto* const tables = new std::map<std::pair<std::string, std::string>, at::Tensor>;
  const std::lock_guard lock(mutex);
  at::Tensor& table = (*tables)[{device.str(), name}];
  if (!table.defined()) {
    table = make().to(device);
  }
  return table;
}

// Reads `count` numbers from byte `first` of each block on, as [blocks, count]. They are copied
// only if they are not aligned.
at::Tensor stored_numbers(const at::Tensor& blocks, int64_t first, at::ScalarType dtype,
                          int64_t count = 1) {
  const auto size = static_cast<int64_t>(c10::elementSize(dtype));
  const at::Tensor bytes = blocks.narrow(1, first, count * size);
  if (bytes.storage_offset() % size == 0 && bytes.stride(0) % size == 0) {
    return bytes.view(dtype);
  }
  return bytes.clone(at::MemoryFormat::Contiguous).view(dtype);
}

at::Tensor numbers_in_blocks(const at::Tensor& blocks, int64_t first, at::ScalarType dtype,
                             int64_t count = 1) {
  return stored_numbers(blocks, first, dtype, count).to(at::kFloat);
}

at::Tensor bit_field(const at::Tensor& bytes, int shift, int bits) {
  return bytes.bitwise_right_shift(shift).bitwise_and((1 << bits) - 1);
}

// Splits bytes into fields of `bits`. Each group of `width` bytes gives the lowest field of all its
// bytes first, then the next one.
at::Tensor unpack_fields(const at::Tensor& bytes, int64_t width, int bits) {
  const at::Tensor shifts = table_on(bytes.device(), "shifts " + std::to_string(bits), [bits] {
    std::vector<uint8_t> all;
    for (int shift = 0; shift < 8; shift += bits) {
      all.push_back(static_cast<uint8_t>(shift));
    }
    return at::tensor(all, at::kByte).unsqueeze(1);
  });
  const at::Tensor groups = bytes.unflatten(1, {-1, 1, width});
  return groups.bitwise_right_shift(shifts).bitwise_and((1 << bits) - 1).flatten(1);
}

// Returns the levels of each byte's two codes, as float32 [blocks, bytes, 2]. The table holds both
// as one 64-bit number, so that one lookup finds them.
template <typename Level>
at::Tensor look_up_levels(const at::Tensor& bytes, const char* name,
                          const std::array<Level, 16>& levels, bool is_high_first) {
  const at::Tensor table = table_on(bytes.device(), name, [&] {
    std::vector<float> pairs;
    for (const Level high : levels) {
      for (const Level low : levels) {
        pairs.push_back(static_cast<float>(is_high_first ? high : low));
        pairs.push_back(static_cast<float>(is_high_first ? low : high));
      }
    }
    return at::tensor(pairs, at::kFloat).view(at::kLong);
  });
  return table.index_select(0, bytes.to(at::kInt).flatten())
      .view(at::kFloat)
      .view({bytes.size(0), bytes.size(1), 2});
}

// The last step of most formats. One factor is float32, so the product is, whatever `values` holds.
void multiply_into(at::Tensor values, const at::Tensor& codes, const at::Tensor& scales) {
  values = values.view(codes.sizes());
  at::mul_out(values, codes, scales);
}

void decode_bnb(const at::Tensor& blocks, const char* name, const std::array<float, 16>& levels,
                const at::Tensor& values) {
  const at::Tensor pairs = look_up_levels(blocks.slice(1, 4), name, levels, /*is_high_first=*/true);
  multiply_into(values, pairs.flatten(1).narrow(1, 0, values.size(1)),
                stored_numbers(blocks, 0, at::kFloat));
}

// Returns the codes of Q5_0 or Q5_1, which fill the last 20 bytes of a block.
at::Tensor gguf_q5_codes(const at::Tensor& blocks) {
  return unpack_fields(blocks.slice(1, -16), 16, 4)
      .add(unpack_fields(blocks.slice(1, -20, -16), 1, 1), 16)
      .to(at::kFloat);
}

// Decodes Q4_K, or with `has_fifth_bits` Q5_K.
at::Tensor gguf_group_values(const at::Tensor& blocks, bool has_fifth_bits) {
  // The scales and the minima of the groups, times their factors: [blocks, 2, 8].
  const at::Tensor own = blocks.narrow(1, 4, 8);
  const at::Tensor later =
      unpack_fields(blocks.narrow(1, 12, 4), 4, 4).add(own.bitwise_right_shift(6), 16);
  const at::Tensor groups =
      at::cat({bit_field(own, 0, 6).unflatten(1, {2, 4}), later.unflatten(1, {2, 4})}, 2) *
      numbers_in_blocks(blocks, 0, at::kHalf, 2).unsqueeze(2);
  const at::Tensor codes = unpack_fields(blocks.slice(1, -128), 32, 4);
  if (has_fifth_bits) {
    codes.add_(unpack_fields(blocks.narrow(1, 16, 32), 32, 1), 16);
  }
  return (groups.select(1, 0).unsqueeze(2) * codes.unflatten(1, {8, 32}))
      .sub_(groups.select(1, 1).unsqueeze(2))
      .flatten(1);
}

void decode_gguf_q6_k(const at::Tensor& blocks, const at::Tensor& values) {
  const at::Tensor codes = unpack_fields(blocks.narrow(1, 0, 128), 64, 4)
                               .add(unpack_fields(blocks.narrow(1, 128, 64), 32, 2), 16);
  const at::Tensor scales =
      numbers_in_blocks(blocks, 208, at::kHalf) * stored_numbers(blocks, 192, at::kChar, 16);
  multiply_into(values, codes.view(at::kChar).sub(32).unflatten(1, {16, 16}), scales.unsqueeze(2));
}

}  // namespace

void decode_with_libtorch(const at::Tensor& blocks, const QuantizedFormat& format,
                          const at::Tensor& values) {
  using enum kernels::CompactFormat;
  const int64_t elements = format.block().elements;
  switch (format.kind) {
    case kNf4:  // the low halves of the bytes hold the first 16 codes
      multiply_into(
          values,
          look_up_levels(blocks.slice(1, 2), "nf4", kernels::kNf4Levels, /*is_high_first=*/false)
              .transpose(1, 2),
          stored_numbers(blocks, 0, at::kBFloat16).unsqueeze(2));
      break;
    case kBnbNf4:
      decode_bnb(blocks, "bnb_nf4", kernels::kBnbNf4Levels, values);
      break;
    case kBnbFp4:
      decode_bnb(blocks, "bnb_fp4", kernels::kBnbFp4Levels, values);
      break;
    case kBnbInt8:
      multiply_into(values, stored_numbers(blocks, 4, at::kChar, elements),
                    stored_numbers(blocks, 0, at::kFloat));
      break;
    case kFp8:
      multiply_into(values, numbers_in_blocks(blocks, 4, at::kFloat8_e4m3fn, elements),
                    stored_numbers(blocks, 0, at::kFloat));
      break;
    case kGgufQ5:
      multiply_into(values, gguf_q5_codes(blocks).sub_(16), stored_numbers(blocks, 0, at::kHalf));
      break;
    case kGgufQ5Offset:
      values.copy_(gguf_q5_codes(blocks)
                       .mul_(stored_numbers(blocks, 0, at::kHalf))
                       .add_(stored_numbers(blocks, 2, at::kHalf)));
      break;
    case kGgufQ4K:
    case kGgufQ5K:
      values.copy_(gguf_group_values(blocks, format.kind == kGgufQ5K));
      break;
    case kGgufQ6K:
      decode_gguf_q6_k(blocks, values);
      break;
    default:
      multiply_into(values, stored_numbers(blocks, 2, at::kChar, elements),
                    numbers_in_blocks(blocks, 0, format.kind == kInt8 ? at::kBFloat16 : at::kHalf));
  }
}

}  // namespace millrace::internal
