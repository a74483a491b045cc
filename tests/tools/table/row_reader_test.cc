#include "millrace/tools/table/row_reader.h"

#include <gmock/gmock.h>

#include "millrace/base/text.h"
#include "tests/base/caught.h"

namespace millrace::table {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;

// "LINE:field|field" for each row.
std::vector<std::string> split_rows(const std::string& text) {
  RowReader reader({"f", text});
  std::vector<std::string> rows;
  for (Row row; reader.next(row);) {
    rows.push_back(std::to_string(row.line) + ":" + join(row.fields, "|"));
  }
  return rows;
}

TEST(RowReader, QuotesSpacesAndBlankRows) {
  EXPECT_THAT(
      split_rows("a, \"b,\"\"c\"\"\" ,\n\n,,\n\"x\ny\",\"\",z\xC2\xA0\n5\" disk,\"Big\" cat"),
      ElementsAre("1:a|b,\"c\"|", "4:x\ny||z", "6:5\" disk|\"Big\" cat"));
  EXPECT_THAT(split_rows("a\t\tb\n\tc"), ElementsAre("1:a||b", "2:|c"));
}

TEST(RowReader, ALoneQuoteInTabSeparatedTextIsText) {
  EXPECT_THAT(split_rows("a\tb\n1\t\"so\n2\tit is\"\n3\t\"end"),
              ElementsAre("1:a|b", "2:1|\"so", "3:2|it is\"", "4:3|\"end"));
  EXPECT_THAT(split_rows("a\tb\n1\t\"so\n\nit is\"\n\"x\ty\"\t2\n"),
              ElementsAre("1:a|b", "2:1|so\n\nit is", "5:x\ty|2"));
}

TEST(RowReader, Separators) {
  EXPECT_EQ(candidate_separators({"f", "one column"}), ",");
  EXPECT_EQ(candidate_separators({"f", "Title, March\na;b\n1;2"}), ";,");
  EXPECT_THAT(split_rows("sep=;\na,b;c\n"), ElementsAre("2:a,b|c"));
  EXPECT_THAT(split_rows("1,5;2,5\n"), ElementsAre("1:1,5|2,5"));
  EXPECT_THAT(split_rows("1,2,a|b\n"), ElementsAre("1:1|2|a|b"));
  EXPECT_THAT(split_rows("1\t2\tClass 1\n"), ElementsAre("1:1|2|Class 1"));
  EXPECT_THAT(split_rows(" 18.0   8\t\"ford torino\"\n"), ElementsAre("1:18.0|8|ford torino"));
  EXPECT_THAT(split_rows("1\t2\t3\n4\t\t5\t6\n"), ElementsAre("1:1|2|3", "2:4|5|6"));
  EXPECT_THAT(split_rows("Theory\nNeural Networks\n"),
              ElementsAre("1:Theory", "2:Neural Networks"));
}

TEST(RowReader, ErrorsNameTheLine) {
  for (const char* text : {"a,b\nc,\"d\ne,f", "a,b\nc,\"d\ne,\"f\""}) {
    EXPECT_THAT(caught([&] { split_rows(text); }).what(), HasSubstr("f:2: a quote is opened"));
  }
  EXPECT_THAT(caught([] { split_rows(std::string(RowReader::kMaxColumns, ',')); }).what(),
              HasSubstr("more than 1,048,576 columns"));
}

}  // namespace
}  // namespace millrace::table
