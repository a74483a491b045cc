// Decodes quantized blocks with libtorch's operators. kernels/simd/compact.cc describes the
// layouts.
#include <ATen/TensorOperators.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/stack.h>

#include <vector>

#include "millrace/model/quantized_matrix.h"

namespace millrace::internal {
namespace {

// Reads `count` numbers from byte `first` of each block on, as float32 [blocks, count].
at::Tensor numbers_in_blocks(const at::Tensor& blocks, int64_t first, at::ScalarType dtype,
                             int64_t count = 1) {
  const auto bytes = count * static_cast<int64_t>(c10::elementSize(dtype));
  // The copy is aligned.
  return blocks.narrow(1, first, bytes)
      .clone(at::MemoryFormat::Contiguous)
      .view(dtype)
      .to(at::kFloat);
}

at::Tensor bit_field(const at::Tensor& bytes, int shift, int bits) {
  return bytes.bitwise_right_shift(shift).bitwise_and((1 << bits) - 1);
}

// Splits bytes into fields of `bits`. Each group of `width` bytes gives the lowest field of all its
// bytes first, then the next one.
at::Tensor unpack_fields(const at::Tensor& bytes, int64_t width, int bits) {
  const at::Tensor groups = bytes.unflatten(1, {-1, width});
  std::vector<at::Tensor> fields;
  for (int shift = 0; shift < 8; shift += bits) {
    fields.push_back(bit_field(groups, shift, bits));
  }
  return at::stack(fields, 2).flatten(1);
}

template <typename Level>
at::Tensor look_up_levels(const std::array<Level, 16>& levels, const at::Tensor& codes) {
  const at::Tensor table =
      at::from_blob(const_cast<Level*>(levels.data()), {16}, c10::CppTypeToScalarType<Level>::value)
          .to(codes.device(), /*non_blocking=*/true);
  return table.to(at::kFloat).index_select(0, codes.flatten().to(at::kInt)).view(codes.sizes());
}

at::Tensor bnb_values(const std::array<float, 16>& levels, const at::Tensor& blocks,
                      int64_t elements) {
  const at::Tensor bytes = blocks.slice(1, 4);
  const at::Tensor codes = at::stack({bit_field(bytes, 4, 4), bit_field(bytes, 0, 4)}, 2);
  return look_up_levels(levels, codes.flatten(1).narrow(1, 0, elements)) *
         numbers_in_blocks(blocks, 0, at::kFloat);
}

// Returns the codes of Q5_0 or Q5_1, which fill the last 20 bytes of a block.
at::Tensor gguf_q5_codes(const at::Tensor& blocks) {
  return unpack_fields(blocks.slice(1, -16), 16, 4)
      .add(unpack_fields(blocks.slice(1, -20, -16), 1, 1), 16)
      .to(at::kFloat);
}

// Decodes Q4_K, or with `has_fifth_bits` Q5_K.
at::Tensor gguf_group_values(const at::Tensor& blocks, bool has_fifth_bits) {
  // Returns the scales (0) or the minima (1) of the groups, times their factor.
  const auto of_groups = [&blocks](int which) {
    const at::Tensor own = blocks.narrow(1, 4 + 4 * which, 4);
    const at::Tensor later =
        bit_field(blocks.narrow(1, 12, 4), 4 * which, 4).add(bit_field(own, 6, 2), 16);
    const at::Tensor all = at::cat({bit_field(own, 0, 6), later}, 1).to(at::kFloat);
    return (numbers_in_blocks(blocks, 2 * which, at::kHalf) * all).unsqueeze(2);
  };
  const at::Tensor codes = unpack_fields(blocks.slice(1, -128), 32, 4);
  if (has_fifth_bits) {
    codes.add_(unpack_fields(blocks.narrow(1, 16, 32), 32, 1), 16);
  }
  return (of_groups(0) * codes.unflatten(1, {8, 32}).to(at::kFloat)).sub_(of_groups(1)).flatten(1);
}

at::Tensor gguf_q6_k_values(const at::Tensor& blocks) {
  const at::Tensor codes = unpack_fields(blocks.narrow(1, 0, 128), 64, 4)
                               .add(unpack_fields(blocks.narrow(1, 128, 64), 32, 2), 16);
  const at::Tensor scales =
      numbers_in_blocks(blocks, 208, at::kHalf) * numbers_in_blocks(blocks, 192, at::kChar, 16);
  return (scales.unsqueeze(2) * codes.to(at::kFloat).sub_(32).unflatten(1, {16, 16})).flatten(1);
}

}  // namespace

at::Tensor decode_with_libtorch(const at::Tensor& blocks, const QuantizedFormat& format) {
  using enum kernels::CompactFormat;
  const int64_t elements = format.block().elements;
  switch (format.kind) {
    case kNf4:
      return look_up_levels(kernels::kNf4Levels, unpack_fields(blocks.slice(1, 2), 16, 4)) *
             numbers_in_blocks(blocks, 0, at::kBFloat16);
    case kBnbNf4:
      return bnb_values(kernels::kBnbNf4Levels, blocks, elements);
    case kBnbFp4:
      return bnb_values(kernels::kBnbFp4Levels, blocks, elements);
    case kBnbInt8:
      return numbers_in_blocks(blocks, 4, at::kChar, elements) *
             numbers_in_blocks(blocks, 0, at::kFloat);
    case kFp8:
      return numbers_in_blocks(blocks, 4, at::kFloat8_e4m3fn, elements) *
             numbers_in_blocks(blocks, 0, at::kFloat);
    case kGgufQ5:
      return numbers_in_blocks(blocks, 0, at::kHalf) * gguf_q5_codes(blocks).sub_(16);
    case kGgufQ5Offset:
      return (numbers_in_blocks(blocks, 0, at::kHalf) * gguf_q5_codes(blocks))
          .add_(numbers_in_blocks(blocks, 2, at::kHalf));
    case kGgufQ4K:
    case kGgufQ5K:
      return gguf_group_values(blocks, format.kind == kGgufQ5K);
    case kGgufQ6K:
      return gguf_q6_k_values(blocks);
    default:
      return numbers_in_blocks(blocks, 2, at::kChar, elements) *
             numbers_in_blocks(blocks, 0, format.kind == kInt8 ? at::kBFloat16 : at::kHalf);
  }
}

}  // namespace millrace::internal
