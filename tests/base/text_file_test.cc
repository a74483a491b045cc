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
    EXPECT_THAT(decoding_error(encoded(utf16, big_endian)), HasSubstr("f:1: "));
    EXPECT_EQ(decode_text(encoded(u"\uFEFF" + utf16, big_endian), "f"), utf8);
    EXPECT_EQ(decode_text(encoded(U"\uFEFFcaf\u00E9,\u732B\n\U0001F408\n"s, big_endian), "f"),
              utf8);
  }
  EXPECT_EQ(decode_text("", "f"), "");
}

TEST(TextFileTest, LineEndsAndJoinedFiles) {
  EXPECT_EQ(decode_text("a\r\nb\rc\n\r\nd\r\r\n\xEF\xBB\xBFg\x1A", "f"), "a\nb\nc\n\nd\ng");
}

std::string decoded(std::string_view bytes, const std::string& encoding) {
  return TextDecoder("f", {encoding, "key"}).take_lines(bytes, true);
}

TEST(TextFileTest, OtherEncodingsMustBeNamed) {
  const std::string bytes =
      "a\r\n\xA3\xF3"
      "d\x9F";
  EXPECT_THAT(decoding_error(bytes), HasSubstr("f:2: byte 0xa3 is not valid in utf-8"));
  EXPECT_THAT(caught([&] { decoded(bytes, "utf-8"); }).what(), HasSubstr("f:2: key: "));
  EXPECT_EQ(decoded(bytes, "windows-1250"), "a\n\u0141\u00F3d\u017A");
  EXPECT_EQ(decoded(bytes, "windows-1252"), "a\n\u00A3\u00F3d\u0178");
  EXPECT_EQ(decoded("\x83l\x83R", "shift_jis"), "\u30CD\u30B3");
  EXPECT_EQ(decoded("a", "windows-1258"), "a") << "iconv holds the last letter back";
  EXPECT_EQ(decoded("\xEF\xBB\xBF\xC3\xA9", "windows-1250"), "\u00E9") << "a mark decides";
  for (const char* name : {"", "polish", "utf-8//IGNORE"}) {
    EXPECT_THAT(caught([&] { decoded("a", name); }).what(), HasSubstr("iconv -l")) << name;
  }
}

TEST(TextFileTest, BinaryFilesAreNamed) {
  EXPECT_THAT(decoding_error("PK\x03\x04rest"), HasSubstr("ZIP archive"));
  EXPECT_THAT(decoding_error("\x1F\x8B\x08rest"), HasSubstr("gzip"));
  EXPECT_THAT(decoding_error("{\\rtf1 text}"), HasSubstr("Rich Text"));
  EXPECT_THAT(decoding_error("first line\nsecond\0"s),
              HasSubstr("f:2: expected text, found binary"));
  EXPECT_THAT(decoding_error("\xFF\xFEx\0y"s), HasSubstr("not valid in utf-16le"));
  EXPECT_THAT(decoding_error("\xFF\xFE\x3D\xD8x\0"s), HasSubstr("not valid in utf-16le"));
}

}  // namespace
}  // namespace millrace
