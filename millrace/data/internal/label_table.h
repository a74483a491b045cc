// Reads a CSV file of image files and their labels, whatever its encoding, separator, title rows
// and columns. docs/data.md gives the rules. Pure, apart from `is_file`.
#pragma once

#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/data/internal/labeled_file.h"

namespace millrace::internal {

struct LabelTableOptions {
  std::string folder;  // absolute; the table's paths are relative to it
  std::function<bool(const std::string& path)> is_file;  // of a path as the table has it
  std::string file_column{};                             // a header; empty: detect it
  std::string label_column{};
};

struct LabelTable {
  std::vector<LabeledFile> rows;  // in file order; at least one
  std::vector<std::string> notes;
};

// Throws Error(kBadFile) with `file` and the line for ambiguous columns, a missing image or label,
// and an image that is listed twice.
LabelTable parse_label_table(std::string_view bytes, const std::string& file,
                             const LabelTableOptions& options);

}  // namespace millrace::internal
