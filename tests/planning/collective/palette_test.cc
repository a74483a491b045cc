#include "millrace/planning/collective/palette.h"

#include <gmock/gmock.h>

#include <bit>
#include <limits>
#include <optional>
#include <vector>

namespace millrace {
namespace {

// Returns the decoded elements, or nothing if they cannot be coded.
template <class Bits>
std::optional<std::vector<Bits>> through_palette(const std::vector<Bits>& values, int64_t channels,
                                                 int64_t run) {
  const PaletteLayout layout{std::ssize(values), sizeof(Bits), channels, run};
  std::vector<std::byte> coded(layout.coded_bytes());
  if (!encode_palette(layout, std::as_bytes(std::span(values)), coded)) {
    return std::nullopt;
  }
  std::vector<Bits> decoded(values.size());
  decode_palette(layout, coded, std::as_writable_bytes(std::span(decoded)));
  return decoded;
}

TEST(Palette, EachChannelHasItsOwnValues) {
  for (const int64_t run : {1, 1000}) {
    std::vector<uint32_t> pixels;
    for (int64_t i = 0; i < 6000; ++i) {
      const auto mean = static_cast<float>(i / run % 3) / 7;
      pixels.push_back(std::bit_cast<uint32_t>(static_cast<float>(i * 37 % 256) / 255 - mean));
    }
    EXPECT_EQ(through_palette(pixels, 3, run), pixels);
    EXPECT_EQ(through_palette(pixels, 1, 6000), std::nullopt);
  }
}

TEST(Palette, KeepsTheBitsOfZerosAndNans) {
  std::vector<uint64_t> values;
  for (const double each : {0.0, -0.0, std::numeric_limits<double>::quiet_NaN(),
                            -std::numeric_limits<double>::quiet_NaN(), 0.0}) {
    values.push_back(std::bit_cast<uint64_t>(each));
  }
  EXPECT_EQ(through_palette(values, 1, 5), values);
}

TEST(Palette, HoldsExactly256Values) {
  std::vector<uint16_t> values;
  for (unsigned each = 0; each < 256; ++each) {
    values.push_back(static_cast<uint16_t>(each << 8U));
  }
  EXPECT_EQ(through_palette(values, 1, 256), values);
  values.push_back(1);
  EXPECT_EQ(through_palette(values, 1, 257), std::nullopt);
}

}  // namespace
}  // namespace millrace
