// Reads a table of image files and their labels. The images that exist show where its data starts
// and which column names them; docs/data.md gives the rules.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "millrace/tools/readers/internal/labeled_file.h"
#include "millrace/tools/table/cells.h"
#include "millrace/tools/table/row_reader.h"

namespace millrace::internal {

struct LabelTableOptions {
  std::string folder;  // absolute; the table's paths are relative to it
  std::function<bool(const std::string& path)> is_file;  // of a path as the table has it
  std::string file_column{};                             // a name or position; empty: detected
  std::string label_column{};
  table::MissingMarkers missing{};
  TextEncoding encoding{};
  bool strict = true;          // see table::TableOptions
  bool numeric_labels = true;  // false: the user has said that numbers are class names
};

struct LabelTable {
  std::vector<LabeledFile> rows;  // in file order; at least one
  std::vector<std::string> notes;
};

// Throws Error(kBadFile) with file and line for ambiguous columns, a missing image, and an image
// that is listed twice. Rows without a label are skipped with a warning.
LabelTable read_label_table(const table::Source& source, const LabelTableOptions& options);

}  // namespace millrace::internal
