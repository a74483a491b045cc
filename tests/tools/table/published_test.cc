// Made-up rows in the layouts of well-known public tables.
#include <fmt/format.h>
#include <gtest/gtest.h>

#include "tests/tools/table/loaded_table.h"

namespace millrace::table {
namespace {

constexpr int kPublishedRows = 30;

// The rows take the patterns in turn: {0} counts from 1, {1} is a fraction and {2} a long code.
void expect_layout(const std::string& head, const std::vector<std::string>& patterns,
                   const std::string& label, const std::string& roles, std::size_t num_classes,
                   const std::string& id = "") {
  std::string text = head;
  for (int row = 0; row < kPublishedRows; ++row) {
    text += fmt::format(fmt::runtime(patterns[row % patterns.size()] + "\n"), row + 1,
                        row * 7 % 31 + 0.25, 842302 + row * 7919 % 10007);
  }
  SCOPED_TRACE(text);
  const LoadedTable loaded =
      load_table(text, fmt::format(R"("label_column": "{}", "id_column": "{}")", label, id));
  EXPECT_EQ(loaded.roles, roles);
  EXPECT_EQ(std::ssize(loaded.targets), kPublishedRows);
  EXPECT_EQ(loaded.encoding.classes.size(), num_classes);
}

TEST(PublishedTables, Iris) {
  expect_layout("", {"{1},3.5,1.4,0.2,Iris-setosa", "{1},3,5,2,Iris-virginica"}, "", "nnnnL", 2);
  expect_layout("30,4,setosa,versicolor,virginica\n", {"{1},3.5,1.4,0.2,0", "{1},3,5,2,1"}, "",
                "nnnnL", 2);
  for (const std::string id : {"Id", "\"\"", "rownames"}) {
    expect_layout(id + ",Sepal.Length,Species\n", {"{0},{1},setosa", "{0},{1},virginica"}, "",
                  "InL", 2);
  }
}

TEST(PublishedTables, Wine) {
  expect_layout("", {"1,{1},.28,10{0}", "2,{1},.3,5{0}"}, "1", "Lnnn", 2);
  expect_layout("Class,Alcohol,Proline\n", {"1,{1},10{0}", "2,{1},5{0}"}, "Class", "Lnn", 2);
  expect_layout("\"citric acid\";\"pH\";\"quality\"\n", {"{1};3.5;5", "{1};3;6"}, "", "nnL", 2);
}

TEST(PublishedTables, Glass) {
  expect_layout("", {"{0},1.52101,{1},1", "{0},1.51761,{1},7"}, "", "InnL", 2);
  expect_layout("RI,Na,Type\n", {"1.52101,{1},1", "1.51761,{1},7"}, "", "nnL", 2);
}

TEST(PublishedTables, Housing) {
  expect_layout("", {" 0.00632  18.00   0  {1}", "11.02731   0.00   1  {1}"}, "-1", "nnnL", 0);
  expect_layout("30,3,,\nCRIM,ZN,CHAS,MEDV\n", {"0.1,18,0,{1}"}, "", "nnnL", 0);
  expect_layout("longitude,bedrooms,value,ocean_proximity\n",
                {"-{1},129.0,{2}.0,NEAR BAY", "-{1},,{2}.0,<1H OCEAN"}, "value", "nnLc", 0);
}

TEST(PublishedTables, Titanic) {
  expect_layout(
      "PassengerId,Survived,Name,Sex,Age,Ticket,Cabin,Embarked\n",
      {R"({0},0,"Doe{0}, Mr. ""Jo"" K",male,{1},A/5 {2},,S)",
       R"({0},1,"Roe{0}, Mrs. A",female,,{2},C{0},C)", R"({0},1,"Poe{0}, Dr. B",male,4,{2},,)"},
      "Survived", "IL-cn--c", 2);
  expect_layout("survived,age,class,deck,alone\n", {"0,{1},Third,,False", "1,,First,C,True"},
                "survived", "Lnccb", 2);
}

TEST(PublishedTables, Penguins) {
  for (const char* gaps : {"Adelie,Dream,NA,NA,NA", "Adelie,Dream,,,"}) {
    expect_layout("species,island,bill_length_mm,body_mass_g,sex\n",
                  {gaps, "Adelie,Dream,{1},3750,male", "Gentoo,Biscoe,{1},5000,female"}, "species",
                  "Lcnnc", 2);
  }
}

TEST(PublishedTables, BreastCancer) {
  expect_layout("", {"{2},M,{1},0.1", "{2},B,{1},0.2"}, "2", "ILnn", 2, "1");
  expect_layout("", {"{2},5,1,2", "{2},8,?,4", "{2},3,10,4"}, "", "InnL", 2, "1");
  expect_layout("\"id\",\"diagnosis\",\"radius_mean\",\n", {"{2},M,{1}", "{2},B,{1}"}, "diagnosis",
                "ILn", 2);
  expect_layout("30,4,malignant,benign\n", {"{1},1,2,3,0", "{1},4,5,6,1"}, "", "nnnnL", 2);
  expect_layout("", {"'40-49','yes','3','recurrence'", "'50-59',nan,'1','no-recurrence'"}, "",
                "cccL", 2);
}

}  // namespace
}  // namespace millrace::table
