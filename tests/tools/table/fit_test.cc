#include <fmt/format.h>
#include <gmock/gmock.h>

#include <array>

#include "tests/base/caught.h"
#include "tests/tools/table/loaded_table.h"

namespace millrace::table {
namespace {

using ::testing::AllOf;
using ::testing::ElementsAre;
using ::testing::HasSubstr;

TEST(FitTable, OrdinaryFilesGiveTheCleanFilesData) {
  for (const char* text :
       {"x,y,label\n1.5,-2,a\n300,4,b\n", "1.5,-2,a\n+3e2,4,b",
        "x,y,label,,\n1.5,-2,a,,\n300,4,b\n", "sep=;\nx;Label;y\n1,5;a;-2\n\n300;\"b\";4\n",
        "Trees\nx,y,kind\n1.5,-2,a\n300,4,b\n", "x,y,kind\ncm,kg,\n1.5,-2,a\n300,4,b\n",
        "size,,\nx,y,kind\n1.5,-2,a\n300,4,b\n", ",x,y,kind\n7,1.5,-2,a\n3,300,4,b\n",
        "x y kind\n\"1\" 1.5 -2 a\n\"2\" 300 4 b\n", "# x y kind\n1.5 -2 a\n# more\n300 4 b\n",
        "0,1,label\n1.5,-2,a\n300,4,b\n", "2019,2020,class\n1.5,-2,a\n300,4,b\n",
        "x,y,kind,id\n1.5,-2,a,8\n300,4,b,5\n", "```csv\nx,y,kind\n1.5,-2,a\n300,4,b\n```\n"}) {
    SCOPED_TRACE(text);
    const LoadedTable loaded = load_table(text);
    EXPECT_THAT(loaded.features, ElementsAre(1.5, -2, 300, 4));
    EXPECT_THAT(loaded.targets, ElementsAre(0, 1));
  }
}

TEST(FitTable, StatisticsComeFromTrainingRowsOnly) {
  const LoadedTable loaded =
      load_table("x,sex,label\n1,m,a\n?,f,b\n3,,a\n100,x,c\n", "", [](int64_t) {
        return std::vector<bool>{false, false, false, true};
      });
  EXPECT_THAT(loaded.features, ElementsAre(1, 0, 1, 2, 1, 0, 3, 0, 0, 100, 0, 0));
  EXPECT_THAT(loaded.encoding.classes, ElementsAre("a", "b", "c"));
  EXPECT_THAT(loaded.notes, AllOf(HasSubstr("the mean: 1 in `x`"), HasSubstr("(`x`, line 5)")));
}

TEST(FitTable, KeysChooseColumnsByNameOrPosition) {
  const std::string text = "id,a,b,1,label\n1,2,3,4,0\n2,3,4,5,1\n";
  EXPECT_EQ(load_table(text).roles, "InnnL");
  EXPECT_EQ(load_table(text, R"("id_column": "none")").roles, "nnnnL");
  EXPECT_EQ(load_table(text, R"("id_column": 2)").roles, "-InnL");
  EXPECT_EQ(load_table(text, R"("columns": ["A", -2])").roles, "In-nL");
  EXPECT_EQ(load_table(text, R"("drop_columns": "1", "text_columns": [3])").roles, "Inc-L");
  EXPECT_EQ(load_table(text, R"("label_column": 1)").roles, "Lnnnn");
  EXPECT_THAT(describe_columns(load_table(text, R"("drop_columns": 4)").encoding),
              ElementsAre("label: `label`; ID: `id`; ignored: `1`", "2 features: `a`, `b`"));
}

TEST(FitTable, KeysOverrideTheDetectedFormat) {
  EXPECT_EQ(load_table("0,1,2\n5,6,0\n7,8,1\n", R"("label_column": "2", "header": true)").roles,
            "nnL");
  EXPECT_THAT(load_table("1,0\n2,1\n3,0\n", R"("header": true)").features, ElementsAre(2, 3));
  EXPECT_THAT(load_table("1,000;a\n2;b\n", R"("decimal": ".")").features, ElementsAre(1000, 2));
  EXPECT_THAT(load_table("1:a\n2:b\n", R"("separator": ":")").features, ElementsAre(1, 2));
  EXPECT_THAT(load_table("x,y\n5,NA\n-9.0,EU\n", R"("missing": [-9])").features, ElementsAre(5, 5));
}

TEST(FitTable, ClassNames) {
  EXPECT_THAT(load_table("x,y\n1,None\n1,-\n1,Na\n").encoding.classes,
              ElementsAre("-", "Na", "None"));
  EXPECT_THAT(load_table("x,y\n1,10\n1,9.0\n1,9\n").targets, ElementsAre(1, 0, 0));
}

TEST(FitTable, AKeySaysWhetherAMarkerIsAClass) {
  const std::string regions = "x,y\n1,EU\n2,NA\nNA,APAC\n6,\n";
  const LoadedTable kept = load_table(regions, R"("label_missing": [])");
  EXPECT_THAT(kept.targets, ElementsAre(1, 2, 0));
  EXPECT_THAT(kept.features, ElementsAre(1, 2, 1.5));
  EXPECT_THAT(load_table(regions, R"("missing": ["NA"])").targets, ElementsAre(1, 0));
  EXPECT_THAT(load_table(regions, R"("label_missing": ["NA"])").targets, ElementsAre(1, 0));
  EXPECT_THAT(load_table("x,y\n1,a\n2,tbd\n3,b\n", R"("label_missing": "tbd")").targets,
              ElementsAre(0, 1));
  EXPECT_THAT(load_table("x,y\n1,TRUE\n2,NA\n3,FALSE\n").targets, ElementsAre(1, 0));
}

// The table, the start of the error, the key that it names, and the roles once that is set.
TEST(FitTable, AnAmbiguousTableIsRefusedUntilAKeySettlesIt) {
  const auto rows = [](std::string text, const char* pattern) {
    for (int row = 1; row <= 9; ++row) {
      text += fmt::format(fmt::runtime(pattern), row, row % 2, row * 7 % 10) + "\n";
    }
    return text;
  };
  const std::vector<std::array<std::string, 5>> cases = {
      {"x;y\n110;a\n5.010;b\n", ":3: column `x`: the point in `5.010`", "decimal", R"(",")", "nL"},
      {"x\ty\n110\ta\n5.010\tb\n", ":3: column `x`: the point", "decimal", R"(".")", "nL"},
      {"x,y\n110,a\n\"5,010\",b\n", ":3: column `x`: the comma", "decimal", R"(".")", "nL"},
      {"x,y\n1,Europe\n2,NA\n3,Asia\n", ":3: `NA` in `y`", "label_missing", "[]", "nL"},
      {"x,y\n1,0\n1,1\n1,0\n1,1\n1,-\n", ": `-` in `y`", "label_missing", R"("-")", "nL"},
      {"x,y\n1,a\n2,\xA3\n", ":3: data.encoding: byte 0xa3", "encoding", R"("latin2")", "nL"},
      {rows("d,x,y\n", "01/0{0}/2015,{2},{1}"), ":2: cannot tell whether the dates", "date_order",
       R"("day-first")", "dnL"},
      {rows("d,x,y\n", "Q1 201{0},{2},{1}"), ":2: cannot tell whether `d` is an ID", "id_column",
       "1", "InL"},
      {rows("x,d,y\n", "{2},Mar 201{0},{1}"), ":2: `d` may hold amounts", "drop_columns", "2",
       "n-L"},
      {rows("x,w,y\n", "{2},{0} kg,{1}"), ":2: `w` may hold amounts", "drop_columns", "2", "n-L"},
      {"w,y\n2,a\n5more,b\n5more,a\n", ":3: `w` has numbers, and text", "text_columns", "1", "cL"},
      {rows("id,target,age,smoker\n", "{0},{1},{2},{1}"),
       ":1: cannot tell whether `target` or `smoker`", "label_column", "2", "ILnn"},
      {rows("true_label,a,b\n", "{1},{0},{1}"), ":1: cannot tell whether `true_label` or `b`",
       "label_column", "1", "Lnn"},
      {rows("label,a,class\n", "{1},{0},{1}"), ":1: cannot tell whether `label` or `class`",
       "label_column", "3", "nnL"},
      {rows("y,a,b\n", "{2}.5,{0},{1}"), ":1: cannot tell whether `y` or `b`", "label_column", "1",
       "Lnn"},
      {rows("", "{1},{0}.5"), ":1: cannot tell whether column 1 or column 2", "label_column", "1",
       "Ln"},
      {rows("x,y\n", "{2},{1}.5"), ":1: cannot tell whether the numbers", "task", "", ""},
      {"Target,1.5,a\nLidl,2,a\nAldi,3,b\n", ":1: cannot tell whether `Target 1.5 a`", "header",
       "false", "cnL"}};
  for (const auto& entry : cases) {
    SCOPED_TRACE(entry[0]);
    EXPECT_THAT(caught([&] { load_table(entry[0]); }).what(),
                AllOf(HasSubstr("t.csv" + entry[1]), HasSubstr("data." + entry[2])));
    if (!entry[3].empty()) {
      EXPECT_EQ(load_table(entry[0], fmt::format("\"{}\": {}", entry[2], entry[3])).roles,
                entry[4]);
    }
  }
  EXPECT_THAT(load_table(cases[0][0], R"("decimal": ",")").features, ElementsAre(110, 5010));
  EXPECT_THAT(load_table(cases[0][0], R"("strict": false)").features, ElementsAre(110, 5.01));
}

TEST(FitTable, AHeaderOfNumbersIsNoSample) {
  const std::string rows = "5,0.5,1,7,0\n3,1.5,1,2,1\n";
  const std::string wide = rows + rows + rows + rows;
  EXPECT_EQ(load_table("2018,2019,2020,2021,2022\n" + wide, R"("header": true)").targets.size(),
            8U);
  EXPECT_EQ(load_table("8,4,ash,elm,oak\n" + wide, R"("header": true)").targets.size(), 8U);
  const std::string narrow = "5,0.5,0\n3,1.5,1\n4,2.5,2\n";
  const std::string numbered = "0,1,2\n" + narrow + narrow + narrow;
  for (const std::string& text : {"2018,2019,2020,2021,2022\n" + wide, numbered}) {
    EXPECT_THAT(caught([&] { load_table(text); }).what(), HasSubstr("set data.header"));
  }
}

TEST(FitTable, ManyWholeNumbersAreClassesOnlyIfTheyRepeatOrLeaveNoGaps) {
  const auto is_regression = [](int distinct, int spacing) {
    std::string text = "x,y\n";
    for (int row = 0; row < 400; ++row) {
      text += "0.5," + std::to_string(row % distinct * spacing) + "\n";
    }
    return load_table(text, R"("strict": false)").encoding.is_regression();
  };
  EXPECT_FALSE(is_regression(100, 1));
  EXPECT_FALSE(is_regression(25, 10));
  EXPECT_FALSE(is_regression(80, 10));
  EXPECT_TRUE(is_regression(100, 10));
  EXPECT_TRUE(is_regression(400, 1));
}

TEST(FitTable, APlaceholderIsNoLabelWhereTheLabelTurnsOutContinuous) {
  const auto table = load_table("x,y\n7,0.5\n2,1.5\n5,-\n3,0.5\n9,1.5\n");
  EXPECT_TRUE(table.encoding.is_regression());
  EXPECT_EQ(table.targets.size(), 4U);
  EXPECT_EQ(table.encoding.target_mean, 1.0);
}

TEST(FitTable, SkippedRowsAndDoubtfulColumnsAreReported) {
  const std::vector<std::array<std::string, 2>> cases = {
      {"1,a\n2,b\n", "t.csv:1: no header"},
      {"Trees\nx,y\n1,a\n2,b\n", "t.csv:1: skipped 1 title row"},
      {"x,y\ncm,\n1,a\n2,b\n", "warning: t.csv:2: skipped 1 row without numbers below the header"},
      {"x,y\n1,a\nx,y\n2,b\n3,a\n4,b\n", "t.csv:3: skipped 1 row with a comment or a copy"},
      {"x,y\n1,0\n2,NA\n3,1\n4,\n", "warning: t.csv:3: skipped 2 rows whose label"},
      {"x,y\n1,a\n,\n2,b\n", "t.csv:3: skipped 1 row of empty cells"},
      {"x,y\n-,\n1,a\n2,b\n", "skipped 1 row without numbers below the header"},
      {"Report,\nsex,label\nf,a\nm,b\n", "t.csv:1: skipped 1 title row"},
      {"class,label\n1,a\n2,b\n", "`class` is used as a feature"},
      {"day,y\n1,a\n2,b\n3,a\n4,b\n5,a\n", "`day` is used as a feature; if it is an ID"},
      {"x,sex,y\n1,Male,a\n2,male,b\n", "are separate categories"}};
  for (const auto& [text, note] : cases) {
    EXPECT_THAT(load_table(text).notes, HasSubstr(note));
  }
  EXPECT_EQ(load_table("x,label\n1,a\n2,b\n").notes, "");
}

TEST(FitTable, ErrorsNameTheLineTheColumnAndTheKey) {
  const std::string start = "x,y,label\n1,2,a\n3,4,b\n";
  const std::vector<std::array<std::string, 4>> cases = {
      {start + "1,2x,a", "", ":4: column `y`: expected a number, found `2x`", "data.missing"},
      {start + "1,1e39,a", "", ":4: column `y`: expected a finite", "data.missing"},
      {start + "1,2", "", ":4: expected 3 columns", "complete the row"},
      {start + "1,2,3,a", "", ":4: expected 3 columns", "double quotes"},
      {start + "Total,6,", "", ":4: the last row holds totals", "remove it"},
      {"x\ty\n1,000\ta\n2\tb\n", "", ":2: column `x`: the comma in `1,000`", "data.decimal"},
      {"x;y\n1.5;a\n2,5;b\n", "", ":3: column `x`: expected a number with a decimal point",
       "data.decimal"},
      {start, R"("label_column": "lable")", ":1: data.label_column", "did you mean `label`"},
      {start, R"("drop_columns": 0)", ":1: data.drop_columns", "from 1 to 3"},
      {start, R"("drop_columns": 3, "label_column": 3)", ":1: `label` is in both",
       "data.drop_columns"},
      {start, R"("drop_columns": [1, 2])", ":1: no feature is left", "data.columns"},
      {"x,y\n1,a\n2,a\n", "", ":1: column `y`: expected 2 to", "data.label_column"},
      {"label\na\n", "", ":1: expected features and a label", "data.separator"},
      {"x,label\n", "", ": expected rows", "none"},
      {"", "", ": expected rows", "none"}};
  for (const auto& entry : cases) {
    EXPECT_THAT(caught([&] { load_table(entry[0], entry[1]); }).what(),
                AllOf(HasSubstr("t.csv" + entry[2]), HasSubstr(entry[3])));
  }
}

}  // namespace
}  // namespace millrace::table
