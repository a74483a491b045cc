#include "millrace/planning/collective/palette.h"

#include <algorithm>
#include <array>
#include <vector>

#include "millrace/base/error.h"

namespace millrace {
namespace {

constexpr int64_t kPaletteSize = 256;

// Numbers the distinct values of one channel, in a hash table with linear probing.
template <class Bits>
class PaletteBuilder {
 public:
  explicit PaletteBuilder(Bits* palette) : palette_(palette) { slots_.fill(kEmpty); }

  // Returns false if the palette is full.
  bool find_or_add(Bits value, uint8_t& code) {
    constexpr uint64_t kGoldenRatio = 0x9E3779B97F4A7C15U;
    std::size_t slot = (value * kGoldenRatio) >> (64U - kSlotBits);
    while (slots_[slot] != kEmpty && palette_[slots_[slot]] != value) {
      slot = (slot + 1) % slots_.size();
    }
    if (slots_[slot] == kEmpty) {
      if (size_ == kPaletteSize) {
        return false;
      }
      palette_[size_] = value;
      slots_[slot] = size_++;
    }
    code = static_cast<uint8_t>(slots_[slot]);
    return true;
  }

 private:
  static constexpr unsigned kSlotBits = 12;
  static constexpr uint16_t kEmpty = kPaletteSize;

  Bits* palette_;
  std::array<uint16_t, 1U << kSlotBits> slots_{};
  uint16_t size_ = 0;
};

// Calls `visit(element, channel)` for all elements, or until it returns false.
template <class Visit>
bool visit_by_channel(const PaletteLayout& layout, const Visit& visit) {
  int64_t channel = 0;
  for (int64_t begin = 0; begin < layout.elements; begin += layout.run) {
    for (int64_t i = begin, end = std::min(begin + layout.run, layout.elements); i < end; ++i) {
      if (!visit(i, channel)) {
        return false;
      }
    }
    channel = channel + 1 == layout.channels ? 0 : channel + 1;
  }
  return true;
}

// Calls `work` with an unsigned integer of the elements' size.
template <class Work>
bool with_element_bits(const PaletteLayout& layout, std::size_t value_bytes,
                       std::size_t coded_bytes, const Work& work) {
  MILLRACE_CHECK(static_cast<int64_t>(value_bytes) == layout.elements * layout.element_bytes &&
                 static_cast<int64_t>(coded_bytes) == layout.coded_bytes() && layout.run > 0);
  if (layout.element_bytes == 2) {
    return work(uint16_t{});
  }
  MILLRACE_CHECK(layout.element_bytes == 4 || layout.element_bytes == 8);
  return layout.element_bytes == 4 ? work(uint32_t{}) : work(uint64_t{});
}

}  // namespace

bool encode_palette(const PaletteLayout& layout, std::span<const std::byte> values,
                    std::span<std::byte> coded) {
  return with_element_bits(layout, values.size(), coded.size(), [&]<class Bits>(Bits /*zero*/) {
    const auto* elements = reinterpret_cast<const Bits*>(values.data());
    auto* palettes = reinterpret_cast<Bits*>(coded.data());
    auto* codes = reinterpret_cast<uint8_t*>(palettes + layout.channels * kPaletteSize);
    std::fill_n(palettes, layout.channels * kPaletteSize, 0);
    std::vector<PaletteBuilder<Bits>> builders;
    for (int64_t channel = 0; channel < layout.channels; ++channel) {
      builders.emplace_back(palettes + channel * kPaletteSize);
    }
    return visit_by_channel(layout, [=, each = builders.data()](int64_t i, int64_t channel) {
      return each[channel].find_or_add(elements[i], codes[i]);
    });
  });
}

void decode_palette(const PaletteLayout& layout, std::span<const std::byte> coded,
                    std::span<std::byte> values) {
  with_element_bits(layout, values.size(), coded.size(), [&]<class Bits>(Bits /*zero*/) {
    auto* elements = reinterpret_cast<Bits*>(values.data());
    const auto* palettes = reinterpret_cast<const Bits*>(coded.data());
    const auto* codes = reinterpret_cast<const uint8_t*>(palettes + layout.channels * kPaletteSize);
    return visit_by_channel(layout, [=](int64_t i, int64_t channel) {
      elements[i] = palettes[channel * kPaletteSize + codes[i]];
      return true;
    });
  });
}

}  // namespace millrace
