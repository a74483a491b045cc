#include "millrace/tools/readers/internal/exif.h"

#include <cstdint>

namespace millrace::internal {

int exif_orientation(std::string_view exif) {
  constexpr uint64_t kOrientationTag = 0x0112;
  constexpr uint64_t kLongType = 4;
  constexpr uint64_t kEntryBytes = 12;
  if (exif.starts_with(std::string_view("Exif\0\0", 6))) {
    exif.remove_prefix(6);
  }
  const bool big_endian = exif.starts_with("MM");
  if (!big_endian && !exif.starts_with("II")) {
    return 1;
  }
  // 0 beyond the end.
  const auto number = [&](uint64_t offset, uint64_t bytes) {
    uint64_t value = 0;
    for (uint64_t i = 0; i < bytes && offset + bytes <= exif.size(); ++i) {
      value =
          value << 8 | static_cast<unsigned char>(exif[offset + (big_endian ? i : bytes - 1 - i)]);
    }
    return value;
  };
  const uint64_t directory = number(4, 4);
  const uint64_t entries = number(directory, 2);
  for (uint64_t i = 0; i < entries; ++i) {
    const uint64_t entry = directory + 2 + i * kEntryBytes;
    if (number(entry, 2) == kOrientationTag) {
      const uint64_t value = number(entry + 8, number(entry + 2, 2) == kLongType ? 4 : 2);
      return value >= 1 && value <= 8 ? static_cast<int>(value) : 1;
    }
  }
  return 1;
}

}  // namespace millrace::internal
