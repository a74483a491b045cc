// Reads a new table for a trained model.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/table/encoding.h"
#include "millrace/table/row_reader.h"

namespace millrace::table {

struct InputRows {
  int64_t num_rows = 0;            // at least 1
  std::vector<double> features{};  // [num_rows, Encoding::num_features()], standardized
  std::string id_name{};           // the ID column's header, or "id"; empty without such a column
  std::vector<std::string> ids{};  // one per row, or none
  std::vector<std::string> notes{};
};

// Columns are matched by name if both files have a header, and otherwise by position. The label,
// the ID and ignored columns may be absent. Throws Error(kBadFile) if the file does not fit.
InputRows read_inputs(const Source& source, const Encoding& encoding);

}  // namespace millrace::table
