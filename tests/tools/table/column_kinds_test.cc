// Dates, booleans and counts, and roles that must not depend on the order of the rows.
#include <fmt/format.h>
#include <gmock/gmock.h>

#include <algorithm>
#include <cmath>
#include <functional>

#include "millrace/base/folded_name.h"
#include "millrace/base/random.h"
#include "millrace/tools/table/inputs.h"
#include "millrace/tools/table/internal/distinct_values.h"
#include "tests/base/caught.h"
#include "tests/tools/table/loaded_table.h"

namespace millrace::table {
namespace {

using ::testing::Contains;
using ::testing::ElementsAre;
using ::testing::HasSubstr;

constexpr double kFirstOfFebruary2024 = 19754;

// A table of the column `x` and a label.
std::string table_of_cells(const std::vector<std::string>& cells) {
  std::string text = "x\tz\tlabel\n";
  for (std::size_t row = 0; row < cells.size(); ++row) {
    text += fmt::format("{}\t0\t{}\n", cells[row], row % 2);
  }
  return text;
}

// The features of `x` in a new file, through the stored form of the encoding.
std::vector<double> encoded_cells(const std::vector<std::string>& training,
                                  const std::vector<std::string>& cells) {
  const Encoding fitted = load_table(table_of_cells(training), R"("drop_columns": "z")").encoding;
  const Document stored = parse_json(to_json(encoding_to_value(fitted)), "stored");
  Reader reader(stored);
  const std::string text = table_of_cells(cells);
  return read_inputs({"new.csv", text}, encoding_from(reader)).features;
}

TEST(Dates, SpellingsOfOneDay) {
  for (const char* text :
       {"2024-02-01", "2024/2/1", "2024.02.01", "2024-02", "01.02.2024", "01.02.24", "1 Feb 2024",
        "01-FEB-24", "February 1, 2024", "Feb 1 2024", "2024-02-01T00:00:00Z",
        "2024-02-01 01:30:00.000+01:30", "2024-01-31T19:00-0500", "2024-02-01 12:00 AM"}) {
    EXPECT_EQ(parse_date(text, DateOrder::kDayFirst), kFirstOfFebruary2024) << text;
    EXPECT_EQ(parse_date(text, DateOrder::kMonthFirst), kFirstOfFebruary2024) << text;
  }
  EXPECT_EQ(parse_date("1/2/2024", DateOrder::kDayFirst), kFirstOfFebruary2024);
  EXPECT_EQ(parse_date("2/1/24 6:00 pm", DateOrder::kMonthFirst), kFirstOfFebruary2024 + 0.75);
  EXPECT_EQ(parse_date("12/31/69", DateOrder::kMonthFirst), -1);
}

TEST(Dates, CodesAndImpossibleDaysAreNone) {
  for (const char* text : {"2023-02-29", "2024-13-01", "2024-00-10", "1.2.10", "24-02-01",
                           "4711-03", "10-19", "May", "10.0.0.1", "555-12-3456", "2024-02-01x",
                           "1 2 2024", "2024-02-01 25:00", "2024-02/01", "Mar 2024", ""}) {
    EXPECT_EQ(parse_date(text, DateOrder::kDayFirst), std::nullopt) << text;
  }
}

TEST(Dates, AColumnIsTheYearsFromItsMean) {
  const std::vector<std::string> training = {"2020-01-01", "2028-01-01", "NaT"};
  EXPECT_THAT(encoded_cells(training, training), ElementsAre(-4, 4, 0));
  EXPECT_THAT(encoded_cells(training, {"1 Jan 2032"}), ElementsAre(8));
  EXPECT_EQ(load_table(table_of_cells(training), R"("text_columns": "x")").roles, "cnL");
  EXPECT_THAT(caught([&] { encoded_cells(training, {"45321"}); }).what(),
              HasSubstr("new.csv:2: column `x`: expected a date"));
}

TEST(Dates, TheWholeColumnShowsTheOrderOfDayAndMonth) {
  const std::vector<std::string> iso = {"2024-02-01", "2024-02-13"};
  const std::vector<std::string> british = {"1/2/2024", "13/2/2024"};
  const std::vector<std::string> american = {"2/1/2024", "2/13/2024"};
  const std::vector<double> expected = encoded_cells(iso, iso);
  for (const auto& training : {iso, british, american}) {
    for (const auto& cells : {iso, british, american}) {
      EXPECT_EQ(encoded_cells(training, cells), expected) << training[0] << " " << cells[0];
    }
  }
  EXPECT_THAT(encoded_cells(british, {"1/2/2024"}), ElementsAre(expected[0]));
  EXPECT_THAT(encoded_cells(american, {"2/1/2024"}), ElementsAre(expected[0]));
  EXPECT_THAT(describe_columns(load_table(table_of_cells(british)).encoding),
              Contains(HasSubstr("`x` (day first)")));
  EXPECT_THAT(caught([&] { encoded_cells(iso, {"1/2/2024"}); }).what(),
              HasSubstr("cannot tell whether `1/2/2024` starts with the day"));
}

TEST(Dates, AKeyGivesTheOrderThatNoValueShows) {
  const std::string text = table_of_cells({"1/2/2024", "1/4/2024"});
  EXPECT_EQ(load_table(text, R"("date_order": "day-first")").encoding.columns[0].fill,
            kFirstOfFebruary2024 + 30);
  EXPECT_EQ(load_table(text, R"("date_order": "month-first")").encoding.columns[0].fill,
            kFirstOfFebruary2024 - 29);
  for (const char* keys : {"", R"("columns": "x")"}) {
    EXPECT_THAT(caught([&] { load_table(text, keys); }).what(), HasSubstr("data.date_order"));
  }
  const std::string stray = table_of_cells({"2024-02-01", "soon", "2024-02-01"});
  EXPECT_THAT(caught([&] { load_table(stray); }).what(),
              HasSubstr(":3: column `x`: expected a date, found `soon`"));
}

TEST(Booleans, AColumnIsOneFeatureInAnySpelling) {
  const std::vector<std::string> training = {"True", "FALSE", "", "false", "False"};
  EXPECT_THAT(encoded_cells(training, {"TRUE", "false", "1", "0.0", "NA"}),
              ElementsAre(1, 0, 1, 0, 0.25));
  EXPECT_THAT(caught([&] { encoded_cells(training, {"WAHR"}); }).what(),
              HasSubstr("expected true, false, 1 or 0, found `WAHR`"));
}

TEST(Booleans, LabelsAreTwoClassesInAnySpelling) {
  EXPECT_THAT(load_table("x,y\n1,True\n2,FALSE\n3,TRUE\n4,False\n").targets,
              ElementsAre(1, 0, 1, 0));
}

TEST(Encodings, OfEarlierReleasesKeepDatesAndBooleansAsCategories) {
  const Document stored = parse_json(R"({"columns": [
      {"name": "on", "role": "category", "categories": ["False", "True"]},
      {"name": "day", "role": "category", "categories": ["2024-02-01", "2024-02-02"]},
      {"name": "y", "role": "label"}],
      "mean": [], "std": [], "classes": ["a", "b"], "target_mean": 0.0, "target_std": 1.0})",
                                     "stored");
  Reader reader(stored);
  const Encoding encoding = encoding_from(reader);
  EXPECT_EQ(encoding_to_value(encoding), stored.root);
  EXPECT_THAT(read_inputs({"new.csv", "on,day\nTrue,2024-02-01\n"}, encoding).features,
              ElementsAre(0, 1, 1, 0));
}

TEST(Counts, AreARegressionByTheirNameOrTheirTail) {
  const auto is_regression = [](const char* name, const std::function<int(int)>& value) {
    std::string text = fmt::format("x,{}\n", name);
    for (int row = 1; row <= 3000; ++row) {
      text += fmt::format("0.5,{}\n", value(row));
    }
    return load_table(text, R"("strict": false)").encoding.is_regression();
  };
  const auto few = [](int row) { return row % 6; };
  for (const char* name : {"count", "Review Count", "numVisits", "n_visits"}) {
    EXPECT_TRUE(is_regression(name, few)) << name;
  }
  for (const char* name : {"discount", "num", "number", "y"}) {
    EXPECT_FALSE(is_regression(name, few)) << name;
  }
  const auto decaying = [](int row) { return static_cast<int>(-10 * std::log(row / 3000.0)); };
  EXPECT_TRUE(is_regression("visits", decaying));
  EXPECT_TRUE(is_regression("target", decaying));
  EXPECT_FALSE(is_regression("class", decaying));
  EXPECT_FALSE(is_regression("label", [&](int row) { return std::min(decaying(row), 50); }));
  EXPECT_FALSE(is_regression("y", [](int row) { return row % 100; }));
}

TEST(Roles, DoNotDependOnTheOrderOfTheRows) {
  constexpr int64_t kRows = 6000;
  std::vector<int64_t> sorted = permutation(RandomKey(1), kRows);
  const std::vector<int64_t> shuffled = sorted;
  std::ranges::sort(sorted);
  for (const std::vector<int64_t>& order : {sorted, shuffled}) {
    std::string text = "shop,street,user_id,index,label\n";
    for (const int64_t row : order) {
      text += fmt::format("s{},t{},{},{},{}\n", row / 7, row / 4, row / 3, 2 * row, row % 2);
    }
    EXPECT_THAT(caught([&] { load_table(text); }).what(),
                HasSubstr("`street` has more than 1,000 different values"));
    const FittedTable fitted = fit_table({"t.csv", text}, {.drop_columns = {"street"}});
    EXPECT_THAT(describe_columns(fitted.encoding),
                ElementsAre("label: `label`; ID: `user_id`; ignored: `street`, `index`",
                            "858 features: `shop`", "one feature per category: `shop`"));
  }
}

TEST(DistinctValues, AreExactUpToTheLimitAndCloseBeyond) {
  for (const int count : {1, 1024, 50'000}) {
    internal::DistinctValues values;
    for (const bool repeats : {false, true}) {
      for (int i = 0; i < count; ++i) {
        values.add(std::to_string(i));
      }
      EXPECT_NEAR(values.count(), count, count > 1024 ? 0.1 * count : 0);  // three standard errors
      EXPECT_EQ(values.has_repeats(), repeats);
    }
  }
}

TEST(FreeText, GetsAdviceThatCanBeFollowed) {
  std::string text = "text,label\n";
  for (int row = 0; row < 1500; ++row) {
    text += fmt::format("message number {},{}\n", row, row % 2);
  }
  for (const char* keys : {"", R"("columns": "text")"}) {
    EXPECT_THAT(caught([&] { load_table(text, keys); }).what(), HasSubstr("tokenize it"));
  }
}

TEST(FoldedName, KeepsComparisons) {
  EXPECT_NE(folded_name("<=50K"), folded_name(">50K"));
  EXPECT_EQ(folded_name(" <=50K."), folded_name("<=50k"));
  EXPECT_EQ(folded_name("<CLOSE>"), "close");
}

}  // namespace
}  // namespace millrace::table
