#include "millrace/tools/table/cells.h"

#include <gtest/gtest.h>

namespace millrace::table {
namespace {

TEST(Cells, SpellingsOfOneNumber) {
  for (const char* text : {"-1234.5", "-1.2345e3", "-1,234.5", "-1 234.5", "-1'234.5", "(1,234.50)",
                           "1234.5-", "\u22121234.5", "-$1,234.5", "-1234.5 %", "-\uFF11234.5"}) {
    EXPECT_EQ(parse_number(text, '.'), -1234.5) << text;
  }
  for (const char* text : {"1234,5", "1.234,5", "1\u00A0234,5 \u20AC", "+1,2345E3"}) {
    EXPECT_EQ(parse_number(text, ','), 1234.5) << text;
    EXPECT_EQ(parse_number(text, '.'), std::nullopt) << text;
  }
}

TEST(Cells, TextThatResemblesANumber) {
  for (const char* text : {"", "-", "()", "$", "+-1", "-1-", "2x", "1 2", "1,23,4", "1.2.3",
                           "2020-01-02", "0x10", "3+"}) {
    EXPECT_EQ(parse_any_number(text), std::nullopt) << text;
  }
}

TEST(Cells, IdNames) {
  for (const char* name : {"ID", "PassengerId", "customerID", "paper_id", "Sample code number"}) {
    EXPECT_TRUE(is_id_name(name)) << name;
  }
  for (const char* name : {"malic_acid", "ACID", "paid", "class_id", "idle"}) {
    EXPECT_FALSE(is_id_name(name)) << name;
  }
}

}  // namespace
}  // namespace millrace::table
