#include "millrace/tools/table/inputs.h"

#include <gmock/gmock.h>

#include "tests/base/caught.h"
#include "tests/tools/table/loaded_table.h"

namespace millrace::table {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;

// Through the stored form of the encoding.
InputRows inputs_of(const std::string& text,
                    const std::string& training = "Id,label,body mass,sex\n1,a,2,f\n2,b,4,m\n") {
  const Document stored =
      parse_json(to_json(encoding_to_value(load_table(training).encoding)), "stored");
  Reader reader(stored);
  return read_inputs({"new.csv", text}, encoding_from(reader));
}

TEST(ReadInputs, FindsTheFeaturesWithOrWithoutOtherColumns) {
  for (const char* text :
       {"Id,label,body mass,sex\n7,,5,m", "SEX;Body_Mass\nm;5", "sex,note,body mass\nm,x,5",
        "7,a,5,m", "7,5,m", "5,m", "New\nbody mass,sex\n5,m\n"}) {
    EXPECT_THAT(inputs_of(text).features, ElementsAre(5, 0, 1)) << text;
  }
}

TEST(ReadInputs, KeepsIdsAndReportsReplacedValues) {
  const InputRows rows = inputs_of("id,body mass,sex\n007,NA,f\nx9,1,other\n");
  EXPECT_THAT(rows.features, ElementsAre(3, 1, 0, 1, 0, 0));
  EXPECT_THAT(rows.ids, ElementsAre("007", "x9"));
  EXPECT_THAT(rows.notes, ElementsAre(HasSubstr("1 in `body mass`"), HasSubstr("`other`, line 3")));
}

TEST(ReadInputs, ComeInPartsWithTheNotesLast) {
  std::vector<InputRows> parts;
  read_inputs({"new.csv", "id,x\na,?\nb,2\nc,3\nd,4\n"}, load_table("x,y\n1,a\n9,b\n").encoding, 2,
              [&parts](InputRows rows) { parts.push_back(std::move(rows)); });
  ASSERT_EQ(parts.size(), 2U);
  EXPECT_THAT(parts[0].features, ElementsAre(5, 2));
  EXPECT_THAT(parts[1].ids, ElementsAre("c", "d"));
  EXPECT_EQ(parts[1].id_name, "id");
  EXPECT_THAT(parts[1].notes, ::testing::Contains(HasSubstr("1 in `x`")));
}

TEST(ReadInputs, AShortFileIsReadLikeTheTrainingFile) {
  EXPECT_THAT(inputs_of("Id,x,y\n9,1,2\n", "1,2,a\n3,4,b\n").features, ElementsAre(1, 2));
  EXPECT_THAT(inputs_of("2019,2020\n1,2\n", "2019,2020,label\n1,2,a\n3,4,b\n").features,
              ElementsAre(1, 2));
  EXPECT_THAT(inputs_of("x;y\n1.234;2\n", "x;y;label\n1,5;2;a\n3;4;b\n").features,
              ElementsAre(1234, 2));
  EXPECT_THAT(inputs_of("u,p\nv,q\n", "u,p,a\nv,q,b\nu,q,a\n").features,
              ElementsAre(1, 0, 1, 0, 0, 1, 0, 1));
}

TEST(ReadInputs, RejectsAFileThatDoesNotFit) {
  EXPECT_THAT(caught([] { inputs_of("x;y\n5.010;2\n", "x,y,label\n1.5,2,a\n3,4,b\n"); }).what(),
              HasSubstr("new.csv:2: column `x`: the point in `5.010`"));
  EXPECT_THAT(caught([] { inputs_of("weight,sex\n5,m\n"); }).what(),
              HasSubstr("new.csv:1: the header lacks features of the training data: `body mass`"));
  EXPECT_THAT(caught([] { inputs_of("1,2,3,4,5\n"); }).what(),
              HasSubstr("expected the 2 features"));
  EXPECT_THAT(caught([] { inputs_of("body mass,sex\nheavy,m\n"); }).what(),
              HasSubstr("new.csv:2: column `body mass`"));
}

}  // namespace
}  // namespace millrace::table
