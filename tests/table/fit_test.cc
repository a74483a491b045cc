#include <gmock/gmock.h>

#include <array>

#include "tests/base/caught.h"
#include "tests/table/loaded_table.h"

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
        "0,1,2\n1.5,-2,a\n300,4,b\n", "2019,2020,class\n1.5,-2,a\n300,4,b\n",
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
  EXPECT_EQ(load_table("0,1,2\n5,6,0\n7,8,1\n", R"("label_column": "2")").roles, "nnL");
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

TEST(FitTable, AMarkerThatIsSpelledLikeTheOtherLabelsIsAClass) {
  const std::string regions = "x,y\n1,EU\n2,NA\n3,APAC\n";
  EXPECT_THAT(load_table(regions).targets, ElementsAre(1, 2, 0));
  EXPECT_THAT(load_table(regions).notes, HasSubstr("t.csv:3: `NA` in `y` is read as a class"));
  EXPECT_THAT(load_table(regions, R"("missing": ["NA"])").targets, ElementsAre(1, 0));
  EXPECT_THAT(load_table(regions + "NA,EU\n").targets, ElementsAre(1, 0, 1));
  EXPECT_THAT(load_table("x,y\n1,walk\n2,null\n").targets, ElementsAre(1, 0));
  EXPECT_THAT(load_table("x,y\n1,?\n2,!\n").targets, ElementsAre(1, 0));
  EXPECT_THAT(load_table("x,y\n1,ash\n2,NA\n3,elm\n").targets, ElementsAre(0, 1));
}

TEST(FitTable, AHeaderOfNumbersIsNoSample) {
  const std::string rows = "5,0.5,1,7,0\n3,1.5,1,2,1\n";
  const std::string wide = rows + rows + rows + rows;
  EXPECT_EQ(load_table("2018,2019,2020,2021,2022\n" + wide).targets.size(), 8U);
  EXPECT_EQ(load_table("8,4,ash,elm,oak\n" + wide, R"("header": true)").targets.size(), 8U);
  const std::string narrow = "5,0.5,0\n3,1.5,1\n4,2.5,2\n";
  EXPECT_EQ(load_table("0,1,2\n" + narrow + narrow + narrow).targets.size(), 9U);
}

TEST(FitTable, ManyWholeNumbersAreClassesOnlyIfTheyRepeatOrLeaveNoGaps) {
  const auto is_regression = [](int distinct, int spacing) {
    std::string text = "x,y\n";
    for (int row = 0; row < 400; ++row) {
      text += "0.5," + std::to_string(row % distinct * spacing) + "\n";
    }
    return load_table(text).encoding.is_regression();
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
      {"x,y\n1,a\n2,NA\n3,b\n4,\n", "warning: t.csv:3: skipped 2 rows whose label"},
      {"x,y\n1,a\n,\n2,b\n", "t.csv:3: skipped 1 row of empty cells"},
      {"x,y\n-,\n1,a\n2,b\n", "skipped 1 row without numbers below the header"},
      {"Target,1.5,a\nLidl,2,a\nAldi,3,b\n", "set data.header = false"},
      {",1940,1950\n1,5,0\n2,7,1\n3,5,1\n", "is read as a header"},
      {"class,x,y\nu,1,0.5\nv,1,1.5\n", "`class` is taken as the label"},
      {"x,label,kind\n1,0,u\n1,1,v\n", "`label` is taken as the label, not the last"},
      {"x,y\n1,0\n1,1\n1,0\n1,1\n1,-\n", "`-` becomes a class"},
      {"Report,\nsex,label\nf,a\nm,b\n", "t.csv:1: skipped 1 title row"},
      {"class,y\n1,a\n2,b\n", "`class` is used as a feature"},
      {"day,y\n1,a\n2,b\n3,a\n4,b\n5,a\n", "`day` is used as a feature; if it is an ID"},
      {"1,0.5\n1,1.5\n2,2.5\n2,3.5\n", "column 1 looks like classes"},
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
