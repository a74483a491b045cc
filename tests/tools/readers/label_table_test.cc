#include "millrace/tools/readers/internal/label_table.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <set>

#include "tests/base/caught.h"

namespace millrace::internal {
namespace {

using ::testing::AllOf;
using ::testing::ElementsAre;
using ::testing::HasSubstr;

LabelTable table_of(const std::string& bytes, const std::string& label_column = "") {
  const auto is_file = [](const std::string& path) {
    static const std::set<std::string> files = {"0.png",     "1.png",    "./0.png", "/data/1.png",
                                                "sub/2.jpg", "a, b.png", "m.png",   "labels.csv"};
    return files.contains(path);
  };
  return read_label_table({"t.csv", bytes}, {"/data", is_file, "", label_column});
}

std::vector<std::string> labels_of(const std::string& bytes, const std::string& column = "") {
  std::vector<std::string> rows;
  for (const LabeledFile& row : table_of(bytes, column).rows) {
    rows.push_back(row.name + "=" + row.label);
  }
  return rows;
}

std::string table_error(const std::string& bytes, const std::string& column = "") {
  return caught([&] { table_of(bytes, column); }).what();
}

TEST(LabelTableTest, OrdinaryFilesGiveTheCleanFilesRows) {
  for (const char* bytes : {
           "file,label\n1.png,cat\n0.png,dog\n",
           "1.png,cat\n0.png,dog",
           "1.png cat\n0.png  dog\n",
           "Pets, March\nfile label\n1.png cat\n0.png dog\n",
           "file,pet_id,kind\n1.png,a7,cat\n0.png,b2,dog\n",
           "cat,1.png\ndog,0.png",
           "\357\273\277file,label\r\n1.png,cat\r\n0.png,dog\r\n",
           "file;label\n1.png;cat\n0.png;dog\n;\n;\n",
           "file\tlabel\n1.png\tcat\n0.png\tdog\n",
           "1.png,\tcat\n0.png,\tdog\n",
           "sep=;\nfile;label\n1.png;cat\n0.png;dog\n",
           "\"file\",\"label\"\n\"1.png\", \"cat\"\n0.png,\" dog\"\n",
           ",filename,label\n0,1.png,cat\n1,0.png,dog\n",
           ",0,1\n0,1.png,cat\n1,0.png,dog\n",
           "0,1.png,cat\n1,0.png,dog\n",
           "\"file\",\"label\"\n\"1\",\"1.png\",\"cat\"\n\"2\",\"0.png\",\"dog\"\n",
           "Pets, March\n\nfile,label\n1.png,cat\n\n0.png,dog\n",
           "Source,labels.csv\nCount,1\nfile,label\n1.png,cat\n0.png,dog\n",
           "Pets, cats, dogs\nBild;Tier\n1.png;cat\n0.png;dog\n",
           "Remarks,CLASS,File Name\n\"two\nlines\",cat,1.png\n,dog,0.png\n",
           "file,label,\n1.png,cat,\n0.png,dog,checked\n",
           "image,mask,category,label\n1.png,m.png,pet,cat\n0.png,m.png,pet,dog\n",
           "id,label\n1,cat\n0,dog\n",
           ",id,label\n0,1,cat\n1,0,dog\n",
           "file,label\n1.png,cat\n# checked\nfile,label\n0.png,dog\n",
           "label,file,note\n1,cat,1.png,\n2,dog,0.png,\n",
           "file,label\n0,1.png,cat\n0,0.png,dog\n",
           "Pets\n1.png,cat\n0.png,dog\n",
           "1.png,cat\nfile,label\n0.png,dog\n",
           "/data/1.png,cat\n./0.png,dog\n",
       }) {
    SCOPED_TRACE(bytes);
    EXPECT_THAT(labels_of(bytes), ElementsAre("1.png=cat", "0.png=dog"));
  }
}

TEST(LabelTableTest, ANumericLabelIsNotTakenForAFileWithoutItsExtension) {
  EXPECT_THAT(labels_of("id,label\n0,1\n1,0\n"), ElementsAre("0.png=1", "1.png=0"));
  EXPECT_THAT(labels_of("Class,ID\n1,0\n1,1\n"), ElementsAre("0.png=1", "1.png=1"));
}

TEST(LabelTableTest, SeparatorsInsideValues) {
  EXPECT_THAT(labels_of("0.png;cat, tabby\n1.png;dog, small"),
              ElementsAre("0.png=cat, tabby", "1.png=dog, small"));
  EXPECT_THAT(labels_of("a, b.png,cat\nsub\\2.jpg,\"dog, 12\"\" high\""),
              ElementsAre("a, b.png=cat", "sub/2.jpg=dog, 12\" high"));
}

TEST(LabelTableTest, SkippedLinesThatMayBeDataAreReported) {
  EXPECT_THAT(
      table_of("lost,cat\n0.png,dog").notes,
      ElementsAre(HasSubstr("t.csv:1: `lost cat` is read as a header"), HasSubstr("label: ")));
  EXPECT_THAT(table_of("Pets\nfile,label\n0.png,dog").notes,
              ElementsAre("t.csv:1: skipped 1 title row above the table: `Pets`",
                          "t.csv: label: `label`; image: `file`"));
}

TEST(LabelTableTest, AMarkerAmongNamesNeedsAKey) {
  EXPECT_THAT(labels_of("0.png,3\n1.png,NA"), ElementsAre("0.png=3"));
  EXPECT_THAT(table_error("0.png,dog\n1.png,NA"),
              AllOf(HasSubstr("t.csv:2: `NA`"), HasSubstr("data.missing")));
}

TEST(LabelTableTest, StoredRunsKeepAMarkerThatIsSpelledLikeTheOtherLabels) {
  const LabelTableOptions options{
      .folder = "/data", .is_file = has_image_extension, .strict = false};
  EXPECT_EQ(read_label_table({"t.csv", "0.png,EU\n1.png,NA"}, options).rows.size(), 2U);
  EXPECT_EQ(read_label_table({"t.csv", "0.png,dog\n1.png,NA"}, options).rows.size(), 1U);
}

TEST(LabelTableTest, AmbiguousColumnsNeedAKey) {
  const std::string bytes = "file,Breed,Colour\n0.png,pug,black";
  EXPECT_THAT(table_error(bytes), AllOf(HasSubstr("t.csv:1"), HasSubstr("`Breed`, `Colour`"),
                                        HasSubstr("data.label_column")));
  EXPECT_THAT(labels_of(bytes, "colour"), ElementsAre("0.png=black"));
  EXPECT_THAT(labels_of(bytes, "2"), ElementsAre("0.png=pug"));
  EXPECT_THAT(table_error(bytes, "1"), HasSubstr("both file and label"));
  EXPECT_THAT(table_error(bytes, "age"), HasSubstr("no column `age`"));
  EXPECT_THAT(table_error("left,right,label\n0.png,1.png,cat"), HasSubstr("data.file_column"));
  EXPECT_THAT(table_error("0.png,cat,3\n1.png,dog,4"), HasSubstr("columns 2, 3"));
}

TEST(LabelTableTest, BadRowsAreNamed) {
  EXPECT_THAT(table_error("9.png,cat\n0.png,dog"),
              HasSubstr("t.csv:1: expected an image /data/9.png"));
  EXPECT_THAT(table_error("file,label\n9,cat\n0,dog"),
              HasSubstr("t.csv:2: expected an image /data/9,"));
  EXPECT_THAT(table_of("file,label\n0.png,cat\n1.png,").notes.front(),
              HasSubstr("t.csv:3: skipped 1 row whose label is missing"));
  EXPECT_THAT(table_error("file,label\n0.png,cat, tabby"),
              HasSubstr("t.csv:2: expected 2 columns, found 3"));
  EXPECT_THAT(table_error("0.png,cat\n./0.png,dog"), HasSubstr("has a label already, in line 1"));
  EXPECT_THAT(table_error("0.png,\"cat\n1.png,dog\""), HasSubstr("spans several lines"));
  EXPECT_THAT(table_error("0.png:cat"), HasSubstr("separated by a comma, semicolon, tab or space"));
  EXPECT_THAT(table_error("file,label\n"), HasSubstr("found none"));
}

}  // namespace
}  // namespace millrace::internal
