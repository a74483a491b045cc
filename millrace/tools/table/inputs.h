// Reads a new table for a trained model.
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "millrace/tools/table/encoding.h"
#include "millrace/tools/table/row_reader.h"

namespace millrace::table {

// Consecutive rows of the file.
struct InputRows {
  int64_t num_rows = 0;              // at least 1
  std::vector<double> features{};    // [num_rows, Encoding::num_features()], standardized
  std::string id_name{};             // the ID column's header, or "id"; empty without such a column
  std::vector<std::string> ids{};    // one per row, or none
  std::vector<std::string> notes{};  // on the whole file; only with its last rows
};

// Passes the rows to `visit`, `part_rows` at a time. Columns are matched by name if both files have
// a header, and otherwise by position. The label, the ID and ignored columns may be absent. Throws
// Error(kBadFile) if the file does not fit.
void read_inputs(const Source& source, const Encoding& encoding, int64_t part_rows,
                 const std::function<void(InputRows)>& visit,
                 const TextEncoding& text_encoding = {});
InputRows read_inputs(const Source& source, const Encoding& encoding);  // all at once

}  // namespace millrace::table
