#include "millrace/base/line_reader.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <zlib.h>

#include "tests/support/files_and_output.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

std::string joined_lines(const std::string& path) {
  LineReader reader(path);
  std::string text;
  while (const std::optional<std::string_view> line = reader.next()) {
    text.append(*line).append("\n");
  }
  return text;
}

std::string reading_error(const std::string& path) {
  try {
    joined_lines(path);
  } catch (const Error& error) {
    return error.what();
  }
  return "no error";
}

// Several pieces long.
std::string numbered_lines() {
  std::string text;
  for (int i = 0; i < 100'000; ++i) {
    text += std::to_string(i) + "\n";
  }
  return text;
}

TEST(TextDecoder, GivesTheSameTextWhereverTheFileIsCut) {
  const std::string narrow = "ab\r\nc\rd\r\r\ne\n\nf\r\rg";
  std::string wide = "\xFE\xFF";
  for (const char c : narrow) {
    wide += {'\0', c};
  }
  for (const std::string& bytes : {narrow, wide}) {
    for (std::size_t cut = 4; cut <= bytes.size(); ++cut) {
      TextDecoder decoder("file");
      std::string_view piece = std::string_view(bytes).substr(0, cut);
      std::string text = decoder.take_lines(piece, false);
      piece = std::string_view(bytes).substr(cut - piece.size());
      text += decoder.take_lines(piece, true);
      EXPECT_EQ(text, "ab\nc\nd\ne\n\nf\n\ng") << cut;
    }
  }
}

TEST(LineReader, ReadsLongFilesAndLongLines) {
  const TemporaryFolder folder;
  const std::string text = numbered_lines() + std::string(1'000'000, 'x') + "\nlast";
  EXPECT_TRUE(joined_lines(folder.write("long", text)) == text + "\n");
  EXPECT_EQ(joined_lines(folder.write("empty", "")), "");
}

TEST(LineReader, CountsTheLinesOfEarlierPiecesInErrors) {
  const TemporaryFolder folder;
  EXPECT_THAT(reading_error(folder.write("binary", numbered_lines() + '\0')),
              HasSubstr("binary:100001: "));
}

TEST(LineReader, UnpacksGzipAndReportsItsTruncation) {
  const TemporaryFolder folder;
  const std::string text = numbered_lines();
  gzFile file = gzopen(folder.path("whole.gz").c_str(), "wb");
  gzputs(file, text.c_str());
  gzclose(file);
  EXPECT_TRUE(joined_lines(folder.path("whole.gz")) == text);
  const std::string start = read_file(folder.path("whole.gz")).substr(0, 1000);
  EXPECT_THAT(reading_error(folder.write("cut.gz", start)), HasSubstr("truncated"));
}

}  // namespace
}  // namespace millrace
