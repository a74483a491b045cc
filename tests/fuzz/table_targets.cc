// The table reader, from bytes to features, and its stored encoding.
#include <algorithm>
#include <cmath>

#include "millrace/base/text.h"
#include "millrace/tools/table/fit.h"
#include "millrace/tools/table/inputs.h"
#include "millrace/tools/table/row_encoder.h"
#include "tests/fuzz/target.h"

namespace millrace::testing {
namespace {

table::Encoding parse_table_encoding(const std::string& json) {
  const Document document = parse_json(json, "encoding.json");
  Reader reader(document);
  return table::encoding_from(reader);
}

void parse_table(const std::string& input) {
  const table::Source source{"t.csv", input};
  const table::FitOptions options{.table = {.detect = !input.ends_with("\n\n"),
                                            .strict = !input.ends_with('\n'),
                                            .has_keys = true}};
  const table::FittedTable fitted = table::fit_table(source, options, [](int64_t num_rows) {
    std::vector<bool> held_out(static_cast<std::size_t>(num_rows));
    held_out.back() = true;
    return held_out;
  });
  MILLRACE_CHECK(table::describe_columns(fitted.encoding).size() >= 2);
  table::TableReader reader(source, options.table);
  table::RowEncoder encoder(reader, fitted.encoding);
  int64_t num_labeled = 0;
  bool skipped = false;
  int previous_line = 0;
  for (table::Row row; reader.next(row); previous_line = row.line) {
    MILLRACE_CHECK(row.line > previous_line);
    const bool labeled = encoder.target(row).has_value();
    num_labeled += labeled ? 1 : 0;
    skipped = skipped || !labeled;
    MILLRACE_CHECK(
        std::ranges::all_of(encoder.features(row), [](double x) { return std::isfinite(x); }));
  }
  MILLRACE_CHECK(num_labeled == fitted.num_rows);
  MILLRACE_CHECK(!skipped || encoder.notes().back().starts_with("warning: "));
  const Value stored = table::encoding_to_value(fitted.encoding);
  const table::Encoding restored = parse_table_encoding(to_json(stored));
  MILLRACE_CHECK(table::encoding_to_value(restored) == stored);
  const table::InputRows inputs = table::read_inputs(source, restored);
  MILLRACE_CHECK(inputs.features.size() ==
                 static_cast<std::size_t>(inputs.num_rows) * restored.num_features());
}

std::vector<std::string> table_seeds() {
  return {"x,y,label\n1,-2.5,cat\n+3e2,.5,dog\n\n",
          "sep=;\nPets\n\nid;mass;sex;class\n;kg;;\n1;1.234,5;f;a\n2;(7);m;b\n3;NA;f;a\n",
          "x;sex;y\n1;\"m; \"\"x\"\"\";b\n3;f;a\n2;f;?\n",
          "# x y z\n 1  0.5\t1.25\n 2  0.25\t2.5\n 3 1 4.5\n 4 2 1\n 5 ? 7\n",
          "3,3,a,b\n1,2,3,0\n4,5,6,1\n7,8,9,1.0\n",
          "\"x\" \"y\"\n\"1\" 0.5 \"a\"\n\"2\" 1.5 \"b\"\n",
          ",0,1\n0,\"1,000\",u\n1,$2,v\n",
          "day,on,n_visits\n2024-02-01T10:30:00.5+01:00,True,0\n1 Feb 2024,FALSE,3\n2024-03,,9\n",
          "at,y\n13/2/24,a\n1/2/24 6:00 pm,b\nNaT,a\n",
          "x\ttext\ty\n1\t\"so\ta\n2\tit\tb\n",
          "p|x|s\ne|x|y\np|b|s\ne|b|y\n"};
}

std::vector<std::string> json_lines_seeds() {
  return {
      "{\"x\": 1.5, \"on\": true, \"label\": \"a\"}\n\n{\"label\": \"\\u00e9\", \"x\": NaN}\n"
      "{\"x\": -2e3, \"v\": [1, {\"w\": null}], \"on\": false, \"label\": \"a\"}\n"};
}

void apply_table_encoding(const std::string& input) {
  const table::Encoding encoding = parse_table_encoding(input);
  MILLRACE_CHECK(table::read_inputs({"t.csv", "x,sex\n1,f\n,m\n"}, encoding).num_rows > 0);
}

std::vector<std::string> table_encoding_seeds() {
  table::Encoding encoding =
      table::fit_table({"t.csv", "x,sex,label\n1,f,a\n2,m,b\n"}, {}).encoding;
  encoding.mean = encoding.deviation = {1, 2, 3};
  return {to_json(table::encoding_to_value(encoding))};
}

}  // namespace

std::vector<FuzzTarget> table_targets() {
  return {
      {"table", parse_table, table_seeds,
       split("None Total #N/A nan inf index target \u2212 \uFF11", ' ')},
      {"json_lines", parse_table, json_lines_seeds, split("null NaN -Infinity true \\u0000", ' ')},
      {"table_encoding", apply_table_encoding, table_encoding_seeds}};
}

}  // namespace millrace::testing
