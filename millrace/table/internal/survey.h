// The first pass over a table: what each column holds.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/table/cells.h"
#include "millrace/table/label_spellings.h"
#include "millrace/table/table_reader.h"

namespace millrace::table::internal {

struct ColumnSurvey {
  int64_t numbers = 0;
  int64_t texts = 0;
  int64_t placeholders = 0;  // such as None: missing among numbers, but a value among texts
  int first_text_line = 0;
  std::string first_text{};
  bool texts_differ = false;
  bool has_fractions = false;
  bool counts_rows = true;  // 0, 1, 2, ... or 1, 2, 3, ...
  bool increases = true;
  double last_number = 0;
  int64_t long_numbers = 0;  // of six digits or more
  LabelSpellings spellings{};
  // Of the first 1,000 values.
  int64_t sampled = 0;
  int64_t distinct = 0;

  int64_t num_values() const { return numbers + texts; }
  bool is_numeric() const { return numbers > 0 && texts == 0; }
  bool is_nearly_unique() const { return sampled > 1 && 5 * distinct >= 4 * sampled; }
  bool has_few_values() const { return distinct > 1 && distinct <= 20 && 2 * distinct <= sampled; }
  // Whether its texts look like mistakes or unknown markers in a column of numbers.
  bool has_stray_text() const;
};

struct Survey {
  int64_t num_rows = 0;
  std::vector<ColumnSurvey> columns{};
  int totals_line = 0;  // of a last row that alone starts with a word such as Total
};

// Reads all rows and checks their widths.
Survey survey_table(TableReader& reader, const MissingMarkers& missing);

}  // namespace millrace::table::internal
