#include "millrace/planning/collective/quantize4.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <utility>

#include "millrace/planning/collective/internal/codecs.h"

namespace millrace {
namespace {

class Quantize4 final : public Codec {
 public:
  int64_t wire_bytes(int64_t n) const override {
    return static_cast<int64_t>((static_cast<std::size_t>(n) + kGroup - 1) / kGroup * kGroupBytes);
  }
  // A group's error has at most 8/15 of the norm of the values, which is 8 times the largest.
  CodecBound bound() const override { return {0, 4.4, 0x1p-126, 1e37}; }

  void encode(std::span<const float> values, std::span<std::byte> bytes) const override {
    internal::check_sizes(*this, values.size(), bytes.size());
    for (std::size_t first = 0; first < values.size(); first += kGroup) {
      Group group{};
      std::copy_n(&values[first], std::min(kGroup, values.size() - first), group.begin());
      const Packed packed = pack(group);
      std::memcpy(&bytes[first / kGroup * kGroupBytes], &packed, kGroupBytes);
    }
  }

  void decode(std::span<const std::byte> bytes, std::span<float> values) const override {
    internal::check_sizes(*this, values.size(), bytes.size());
    for (std::size_t first = 0; first < values.size(); first += kGroup) {
      Packed packed{};
      std::memcpy(&packed, &bytes[first / kGroup * kGroupBytes], kGroupBytes);
      std::copy_n(unpack(packed).begin(), std::min(kGroup, values.size() - first), &values[first]);
    }
  }

 private:
  static constexpr std::size_t kGroup = 64;
  static constexpr std::size_t kHalf = kGroup / 2;
  static constexpr std::size_t kGroupBytes = 37;  // of Packed, without its padding
  static constexpr float kMiddle = 7.5;           // of the codes
  using Group = std::array<float, kGroup>;

  // `step` and `largest` are bfloat16. Byte i of `codes` has those of values i and i + kHalf.
  struct Packed {
    uint16_t step;
    uint16_t largest;
    std::array<uint8_t, kHalf> codes;
    uint8_t index_of_largest;
  };

  // Adds `rounding` to the 16 bits that it drops.
  static uint16_t narrow(float value, uint32_t rounding) {
    return static_cast<uint16_t>((std::bit_cast<uint32_t>(value) + rounding) >> 16U);
  }
  static float widen(uint16_t half) { return std::bit_cast<float>(uint32_t{half} << 16U); }

  // Returns the largest magnitude, or else one that is not finite.
  static uint32_t largest_bits(const Group& group) {
    uint32_t largest = 0;
    for (const float value : group) {
      largest = std::max(largest, std::bit_cast<uint32_t>(value) & ~internal::kSignBit);
    }
    return largest;
  }

  // Without the signs, equal values would be rotated into a single one.
  static void flip_signs(Group& group) {
    constexpr uint64_t kSigns = 0x9e3779b97f4a7c15;
    for (std::size_t i = 0; i < kGroup; ++i) {
      group[i] *= ((kSigns >> i) & 1U) == 0 ? 1.0F : -1.0F;
    }
  }

  // The orthonormal Hadamard transform, which is its own inverse.
  static void rotate(Group& group) {
    for (std::size_t width = 1; width < kGroup; width *= 2) {
      const Group before = group;
      for (std::size_t i = 0; i < kHalf; ++i) {
        group[i] = before[2 * i] + before[2 * i + 1];
        group[i + kHalf] = before[2 * i] - before[2 * i + 1];
      }
    }
    for (float& value : group) {
      value /= 8;
    }
  }

  static Packed pack(Group group) {
    constexpr Packed kNans{.step = 0x7fc0, .largest = 0x7fc0, .codes = {}, .index_of_largest = 0};
    const uint32_t bits = largest_bits(group);
    if (bits >= internal::kInfinityBits) {
      return kNans;
    }
    auto* largest = std::ranges::find(group, std::bit_cast<float>(bits),
                                      [](float value) { return std::abs(value); });
    Packed packed{};
    packed.index_of_largest = static_cast<uint8_t>(largest - group.begin());
    packed.largest = narrow(std::exchange(*largest, 0.0F), 0x8000);
    flip_signs(group);
    rotate(group);
    const uint32_t rotated_bits = largest_bits(group);
    if (rotated_bits >= internal::kInfinityBits) {
      return kNans;
    }
    packed.step = narrow(std::bit_cast<float>(rotated_bits) / kMiddle, 0xffff);
    const float step = packed.step == 0 ? 1 : widen(packed.step);
    const auto code = [step](float value) {
      return static_cast<unsigned>(static_cast<int>(std::clamp(value / step + 8, 0.0F, 15.0F)));
    };
    for (std::size_t i = 0; i < kHalf; ++i) {
      packed.codes[i] = static_cast<uint8_t>(code(group[i]) | code(group[i + kHalf]) << 4U);
    }
    return packed;
  }

  static Group unpack(const Packed& packed) {
    const float step = widen(packed.step);
    Group group;
    for (std::size_t i = 0; i < kHalf; ++i) {
      const unsigned codes = packed.codes[i];
      group[i] = step * (static_cast<float>(codes & 15U) - kMiddle);
      group[i + kHalf] = step * (static_cast<float>(codes >> 4U) - kMiddle);
    }
    rotate(group);
    flip_signs(group);
    group[packed.index_of_largest % kGroup] = widen(packed.largest);
    return group;
  }
};

}  // namespace

std::unique_ptr<Codec> make_quantize4() { return std::make_unique<Quantize4>(); }

}  // namespace millrace
