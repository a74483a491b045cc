#include "millrace/base/csv.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "millrace/base/text.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;

// "LINE:field|field" for each row.
std::vector<std::string> csv_rows(const std::string& text) {
  CsvReader reader(text, csv_separators(text).front(), "f");
  std::vector<std::string> rows;
  while (const std::optional<CsvRow> row = reader.next()) {
    rows.push_back(std::to_string(row->line) + ":" + join(row->fields, "|"));
  }
  return rows;
}

TEST(CsvTest, QuotesSpacesAndBlankRows) {
  EXPECT_THAT(csv_rows("a, \"b,\"\"c\"\"\" ,\n\n,,\n\"x\ny\",\"\",z\xC2\xA0\n5\" disk,\"Big\" cat"),
              ElementsAre("1:a|b,\"c\"|", "4:x\ny||z", "6:5\" disk|\"Big\" cat"));
  EXPECT_THAT(csv_rows("a\t\tb\n\tc"), ElementsAre("1:a||b", "2:|c"));
}

TEST(CsvTest, Separators) {
  EXPECT_EQ(csv_separators("one column"), ",");
  EXPECT_EQ(csv_separators("Title, March\na;b\n1;2"), ";,");
  EXPECT_THAT(csv_rows("sep=;\na,b;c\n"), ElementsAre("2:a,b|c"));
}

TEST(CsvTest, ErrorsNameTheLine) {
  for (const char* text : {"a,b\nc,\"d\ne,f", "a,b\nc,\"d\ne,\"f\""}) {
    EXPECT_THAT(caught([&] { csv_rows(text); }).what(), HasSubstr("f:2: a quote is opened"));
  }
  EXPECT_THAT(caught([] { csv_rows(std::string(16384, ',')); }).what(),
              HasSubstr("more than 16,384 columns"));
}

}  // namespace
}  // namespace millrace
