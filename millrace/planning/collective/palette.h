// A lossless code for tensors with few distinct values, such as normalized images. Each channel has
// a palette of up to 256 bit patterns, and each element becomes one byte. Pure functions.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace millrace {

// Element i belongs to channel (i / run) % channels.
struct PaletteLayout {
  int64_t elements = 0;
  int64_t element_bytes = 4;  // 2, 4 or 8
  int64_t channels = 1;
  int64_t run = 1;

  int64_t coded_bytes() const { return channels * 256 * element_bytes + elements; }
};

// Returns false if a channel has more than 256 distinct values. `coded` has coded_bytes(), and both
// spans are aligned for the elements.
bool encode_palette(const PaletteLayout& layout, std::span<const std::byte> values,
                    std::span<std::byte> coded);
void decode_palette(const PaletteLayout& layout, std::span<const std::byte> coded,
                    std::span<std::byte> values);

}  // namespace millrace
