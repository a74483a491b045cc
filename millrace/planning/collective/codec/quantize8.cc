// Scalar quantization to 8 bits: each group of 64 values as whole multiples, -127 to 127, of a
// float32 scale that is sent in front of them. The 256th code is for what is not finite.
//
// A pretrained transformer's activations and gradients have a few values that are a thousand times
// the typical one, so one scale for a whole block would round most of them to zero.
//
// The scale is 1/127 of the group's largest magnitude, cut to 16 significant bits. So every
// multiple is a float exactly, the largest stays the 127th, and what was decoded is encoded again
// without change. Groups of nothing but subnormal numbers become zeros.
//
// Source: Pipe-SGD: A Decentralized Pipelined SGD Framework for Distributed Deep Net Training,
// NeurIPS 2018, its 8-bit scalar quantization; the choice of the scale is ours (a reconstruction).
#include <algorithm>

#include "millrace/planning/collective/internal/codecs.h"

namespace millrace {
namespace {

constexpr int32_t kNotFinite = -128;
constexpr uint32_t kNanBits = internal::kInfinityBits | internal::kQuietBit;
// Below this a scale would lose bits as a float.
constexpr double kLeast = 0x1p-126;

class Quantize8 final : public Codec {
 public:
  int64_t wire_bytes(int64_t n) const override {
    const auto values = static_cast<std::size_t>(n);
    return static_cast<int64_t>(values + (values + kGroup - 1) / kGroup * kScaleBytes);
  }
  // Half a scale, 1/254, and a little for the cut and the division's own rounding.
  CodecBound bound() const override { return {0, 1.0 / 253, 2 * kLeast}; }

  void encode(std::span<const float> values, std::span<std::byte> bytes) const override {
    for_each_group(values, bytes, [](auto group, auto codes) { encode_group(group, codes); });
  }

  void decode(std::span<const std::byte> bytes, std::span<float> values) const override {
    for_each_group(values, bytes, [](auto group, auto codes) { decode_group(codes, group); });
  }

 private:
  static constexpr std::size_t kGroup = 64;
  static constexpr std::size_t kScaleBytes = sizeof(float);

  template <typename Values, typename Bytes, typename Work>
  void for_each_group(Values values, Bytes bytes, const Work& work) const {
    internal::check_sizes(*this, values.size(), bytes.size());
    while (!values.empty()) {
      const std::size_t count = std::min(kGroup, values.size());
      work(values.first(count), bytes.first(kScaleBytes + count));
      values = values.subspan(count);
      bytes = bytes.subspan(kScaleBytes + count);
    }
  }

  static void encode_group(std::span<const float> values, std::span<std::byte> bytes) {
    const float scale = scale_of(values);
    std::memcpy(bytes.data(), &scale, kScaleBytes);
    // Adding 1.5 x 2^23 rounds to a whole number, which then stands in the lowest bits.
    constexpr float kRounder = 12582912.0F;
    const float divisor = scale > 0 ? scale : 1.0F;
    const float* from = values.data();
    std::byte* to = bytes.data() + kScaleBytes;
    for (std::size_t i = 0; i < values.size(); ++i) {
      const auto bits = std::bit_cast<uint32_t>(from[i]);
      const bool finite = (bits & ~internal::kSignBit) < internal::kInfinityBits;
      const float rounded = from[i] / divisor + kRounder;
      const uint32_t code = std::bit_cast<uint32_t>(rounded) - std::bit_cast<uint32_t>(kRounder);
      to[i] = static_cast<std::byte>(
          internal::select_bits(finite, code, static_cast<uint32_t>(kNotFinite)));
    }
  }

  static void decode_group(std::span<const std::byte> bytes, std::span<float> values) {
    float scale = 0;
    std::memcpy(&scale, bytes.data(), kScaleBytes);
    const std::byte* from = bytes.data() + kScaleBytes;
    float* to = values.data();
    for (std::size_t i = 0; i < values.size(); ++i) {
      const int32_t code = (std::to_integer<int32_t>(from[i]) ^ 0x80) - 0x80;  // its sign
      const auto bits = std::bit_cast<uint32_t>(static_cast<float>(code) * scale);
      to[i] = std::bit_cast<float>(internal::select_bits(code == kNotFinite, kNanBits, bits));
    }
  }

  static float scale_of(std::span<const float> values) {
    int32_t largest = 0;  // bits of a magnitude, which are ordered as magnitudes are
    for (const float value : values) {
      const auto bits = static_cast<int32_t>(std::bit_cast<uint32_t>(value) & ~internal::kSignBit);
      largest = std::max(largest, bits < static_cast<int32_t>(internal::kInfinityBits) ? bits : 0);
    }
    // Double, for its range: 16 of 53 significant bits stay.
    constexpr uint64_t kCut = ~((uint64_t{1} << 37U) - 1);
    const double exact = static_cast<double>(std::bit_cast<float>(largest)) / 127;
    const double scale = std::bit_cast<double>(std::bit_cast<uint64_t>(exact) & kCut);
    return scale * 127 < kLeast ? 0.0F : static_cast<float>(scale);
  }
};

}  // namespace

std::unique_ptr<Codec> builtin_codecs::quantize8(const MethodOptions&) {
  return std::make_unique<Quantize8>();
}

}  // namespace millrace
