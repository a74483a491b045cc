// JSON Lines, and the formats that are rejected by name.
#include <gmock/gmock.h>

#include <array>

#include "millrace/tools/table/inputs.h"
#include "tests/base/caught.h"
#include "tests/tools/table/loaded_table.h"

namespace millrace::table {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;

TEST(JsonLines, KeysAreColumnsInAnyOrder) {
  const LoadedTable loaded = load_table(
      "\xEF\xBB\xBF// exported\n```json\n{\"x\": 1.500, \"kind\": \"a\"}\r\n\r\n"
      R"({"kind": "b \"1\"", "x": NaN})"
      "\n"
      R"({"id": 18446744073709551616, "x": -5e-1, "on": true, "kind": "a"})"
      "\n"
      R"({"id": 7, "x": null, "on": false, "kind": " a"})");
  EXPECT_THAT(describe_columns(loaded.encoding),
              ElementsAre("label: `kind`; ID: `id`", "2 features: `x`, `on`", HasSubstr("`on`")));
  EXPECT_THAT(loaded.features, ElementsAre(1.5, 0.5, 0.5, 0.5, -0.5, 1, 0.5, 0));
  EXPECT_THAT(loaded.encoding.classes, ElementsAre("a", "b \"1\""));
}

TEST(JsonLines, AndCsvServeEachOthersRuns) {
  const Encoding of_csv = load_table("x;y;label\n1,5;2;a\n3;4;b\n").encoding;
  const InputRows rows =
      read_inputs({"new", R"({"y": 2, "x": 1.234, "id": 90071992547409931})"}, of_csv);
  EXPECT_THAT(rows.features, ElementsAre(1.234, 2));
  EXPECT_THAT(rows.ids, ElementsAre("90071992547409931"));
  const Encoding of_json =
      load_table("{\"x\":1,\"y\":2,\"c\":0}\n{\"x\":3,\"y\":4,\"c\":1}").encoding;
  EXPECT_THAT(read_inputs({"new", "y,x\n5,6\n"}, of_json).features, ElementsAre(6, 5));
}

TEST(JsonLines, MistakesNameTheirLine) {
  const std::string start = "{\"x\":1,\"y\":0}\n{\"x\":2,\"y\":1}\n";
  for (const char* line :
       {R"({"x":3,"y)", "[3,1]", R"({"x":3,"x":1})", R"({"x":3x})", R"({"x":Infinity,"y":1})"}) {
    EXPECT_THAT(caught([&] { load_table(start + line); }).what(), HasSubstr("t.csv:3: ")) << line;
  }
  const std::string nested = start + R"({"x":3,"v":[1,2],"y":1})";
  EXPECT_THAT(caught([&] { load_table(nested); }).what(), HasSubstr("`v` holds lists"));
  EXPECT_THAT(load_table(nested, R"("drop_columns": "v")").features, ElementsAre(1, 2, 3));
}

TEST(OtherFormats, AreNamed) {
  const std::vector<std::array<std::string, 2>> cases = {
      {"PAR1\x15\x04", "Parquet"},
      {"\x93NUMPY\x01", "NumPy"},
      {"\x80\x05\x95", "pickle"},
      {"\x89HDF\r\n", "HDF5"},
      {"[\n {\"x\": 1}\n]", "JSON document"},
      {"{\n \"x\": [1, 2]\n}", "JSON document"},
      {"{\"x\":{\"0\":1,\"1\":2}}\n", "JSON document"},
      {"% Iris\n@relation iris\n", "ARFF"},
      {"Title\n{\"x\": 1, \"y\": 2}\n", "t.csv:1: not valid JSON"},
      {"<?xml version='1.0'?>", "XML"},
      {"+1 3:0.5 7:1\n-1 2:1 3:1\n", "LIBSVM"},
      {"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"}};
  for (const auto& entry : cases) {
    EXPECT_THAT(caught([&] { load_table(entry[0]); }).what(), HasSubstr(entry[1]));
  }
  EXPECT_EQ(load_table("PAR1,PAR2,label\n1,2,a\n3,4,b\n").roles, "nnL");
}

}  // namespace
}  // namespace millrace::table
