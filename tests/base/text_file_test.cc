#include "millrace/base/text_file.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>

#include "tests/base/caught.h"

namespace millrace {
namespace {

using namespace std::string_literals;
using ::testing::HasSubstr;

template <typename Text>
std::string encoded(const Text& units, bool big_endian) {
  std::string bytes;
  for (const auto unit : units) {
    for (std::size_t i = 0; i < sizeof(unit); ++i) {
      bytes += static_cast<char>(unit >> (8 * (big_endian ? sizeof(unit) - 1 - i : i)));
    }
  }
  return bytes;
}

std::string decoding_error(const std::string& bytes) {
  return caught([&] { decode_text(bytes, "f"); }).what();
}

TEST(TextFileTest, UnicodeEncodings) {
  const std::string utf8 = "caf\xC3\xA9,\xE7\x8C\xAB\n\xF0\x9F\x90\x88\n";
  const std::u16string utf16 = u"caf\u00E9,\u732B\r\n\U0001F408\r\n";
  EXPECT_EQ(decode_text(utf8, "f"), utf8);
  EXPECT_EQ(decode_text("\xEF\xBB\xBF" + utf8, "f"), utf8);
  for (const bool big_endian : {false, true}) {
    EXPECT_EQ(decode_text(encoded(utf16, big_endian), "f"), utf8);
    EXPECT_EQ(decode_text(encoded(u"\uFEFF" + utf16, big_endian), "f"), utf8);
    EXPECT_EQ(decode_text(encoded(U"\uFEFFcaf\u00E9,\u732B\n\U0001F408\n"s, big_endian), "f"),
              utf8);
  }
  EXPECT_EQ(decode_text("", "f"), "");
}

TEST(TextFileTest, LineEndsAndJoinedFiles) {
  EXPECT_EQ(decode_text("a\r\nb\rc\n\r\nd\r\r\n\xEF\xBB\xBFg\x1A", "f"), "a\nb\nc\n\nd\ng");
}

TEST(TextFileTest, Windows1252WhereTheTextIsWestern) {
  EXPECT_EQ(decode_text("Gr\xF6\xDF"
                        "e \x96 5 \x80",
                        "f"),
            "Gr\xC3\xB6\xC3\x9F"
            "e \xE2\x80\x93 5 \xE2\x82\xAC");
  // Windows-1251, GBK, Shift JIS, and UTF-8 mixed with Windows-1252.
  for (const char* word : {"\xEA\xEE\xF2", "\xB9\xB7", "\x83l\x83R", "caf\xE9 caf\xC3\xA9"}) {
    EXPECT_THAT(decoding_error("a\r\nb,"s + word), ::testing::ContainsRegex("f:2: .*not UTF-8"));
  }
}

TEST(TextFileTest, BinaryFilesAreNamed) {
  EXPECT_THAT(decoding_error("PK\x03\x04rest"), HasSubstr("ZIP archive"));
  EXPECT_THAT(decoding_error("\x1F\x8B\x08rest"), HasSubstr("gzip"));
  EXPECT_THAT(decoding_error("{\\rtf1 text}"), HasSubstr("Rich Text"));
  EXPECT_THAT(decoding_error("first line\nsecond\0"s),
              HasSubstr("f:2: expected text, found binary"));
  EXPECT_THAT(decoding_error("\xFF\xFEx\0y"s), HasSubstr("UTF-16 but is damaged"));
  EXPECT_THAT(decoding_error("\xFF\xFE\x3D\xD8x\0"s), HasSubstr("UTF-16 but is damaged"));
}

}  // namespace
}  // namespace millrace
