// The keys of [data] that say how a table of features is read (docs/tables.md).
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/tools/table/cells.h"
#include "millrace/tools/table/dates.h"
#include "millrace/tools/table/table_reader.h"

namespace millrace::table {

enum class Task { kAuto, kClassification, kRegression };

// Columns are names or positions, as TableReader::find_column takes them.
struct FitOptions {
  TableOptions table{};
  std::string label_column{};          // empty: detected
  std::string id_column{};             // empty: detected; "none": there is none
  std::vector<std::string> columns{};  // the features; empty: all other usable columns
  std::vector<std::string> drop_columns{};
  std::vector<std::string> text_columns{};  // categories, even if they look like numbers
  MissingMarkers missing{};
  MissingMarkers label_missing{};         // if given, replaces `missing` for the label
  std::optional<DateOrder> date_order{};  // default: what each column shows
  Task task = Task::kAuto;
  // The caller reads the labels itself. Only `label_column` makes a column the label, rows without
  // one count too, and no classes are fitted.
  bool features_only = false;
};

// A key that holds a column's name or position; empty if absent.
std::string read_column_key(Reader& keys, std::string_view key);
MissingMarkers read_missing_markers(Reader& keys, std::string_view key = "missing");
TextEncoding read_text_encoding(Reader& keys);  // the key `encoding`
// The keys `encoding` and `strict`, and after a prefix such as "edge_", `header` and `separator`.
TableOptions read_table_format(Reader& keys, const std::string& prefix);

// Reads those of read_table_format, and decimal, date_order, missing, label_missing, label_column,
// id_column, columns, drop_columns and text_columns.
FitOptions read_fit_options(Reader& keys);

}  // namespace millrace::table
