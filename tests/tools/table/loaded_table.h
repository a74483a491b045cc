// Fits and encodes a table that is given as text.
#pragma once

#include <string>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/tools/table/fit.h"
#include "millrace/tools/table/row_encoder.h"

namespace millrace::table {

struct LoadedTable {
  Encoding encoding;
  std::string
      roles{};  // per column: n(umber), c(ategory), L(abel), I(D), - (ignored), b(oolean) or d(ate)
  std::vector<double> features{};
  std::vector<double> targets{};
  std::string notes{};
};

// `keys` are members of a JSON object, as [data] has them.
inline LoadedTable load_table(const std::string& text, const std::string& keys = "",
                              const HoldOut& hold_out = {}) {
  const Document document = parse_json("{" + keys + "}", "[data]");
  Reader key_reader(document);
  const FitOptions options = read_fit_options(key_reader);
  key_reader.finish();
  const Source source{"t.csv", text};
  const FittedTable fitted = fit_table(source, options, hold_out);
  LoadedTable loaded{fitted.encoding};
  for (const Column& column : loaded.encoding.columns) {
    loaded.roles += "ncLI-bd"[static_cast<int>(column.role)];
  }
  TableReader reader(source, options.table);
  RowEncoder encoder(reader, fitted.encoding);
  for (Row row; reader.next(row);) {
    if (const std::optional<double> target = encoder.target(row, options.label_missing)) {
      const std::span<double> features = encoder.features(row);
      loaded.features.insert(loaded.features.end(), features.begin(), features.end());
      loaded.targets.push_back(*target);
    }
  }
  loaded.notes = join(encoder.notes(), "\n") + join(fitted.notes, "\n");
  return loaded;
}

}  // namespace millrace::table
