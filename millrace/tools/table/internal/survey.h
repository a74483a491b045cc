// The first pass over a table: what each column holds. Only the examples for messages depend on the
// order of the rows.
#pragma once

#include <cstdint>
#include <limits>
#include <string>
#include <vector>

#include "millrace/tools/table/cells.h"
#include "millrace/tools/table/dates.h"
#include "millrace/tools/table/table_reader.h"

namespace millrace::table::internal {

inline constexpr int64_t kMaxCategories = 1000;
// Fewer values say too little about a column.
inline constexpr int64_t kMinValuesToGuess = 5;

struct ColumnSurvey {
  int64_t numbers = 0;
  int64_t texts = 0;
  int64_t placeholders = 0;  // such as None: missing among numbers, but a value among texts
  int first_text_line = 0;
  std::string first_text{};
  bool texts_differ = false;
  bool has_fractions = false;
  double lowest = std::numeric_limits<double>::infinity();
  double highest = -std::numeric_limits<double>::infinity();
  int64_t long_numbers = 0;  // of six digits or more
  int64_t booleans = 0;      // among the texts, like the dates
  DateEvidence dates{};
  int first_undated_line = 0;  // of a value that is no date
  std::string first_undated{};
  int first_marker_line = 0;  // of a missing value that is neither empty nor a placeholder
  std::string first_marker{};
  int64_t with_digits = 0;  // among the texts, like the next
  int64_t quantities = 0;   // such as `12 kg`, `8:30` or `Mar 2015`
  int64_t distinct = 0;     // these two are as DistinctValues gives them
  bool has_repeats = false;

  int64_t num_values() const { return numbers + texts; }
  bool is_numeric() const { return numbers > 0 && texts == 0; }
  bool is_boolean() const { return booleans > 0 && booleans == num_values(); }
  bool has_mostly_dates() const { return 2 * dates.num_dates() > num_values(); }
  bool is_nearly_unique() const { return num_values() > 1 && 5 * distinct >= 4 * num_values(); }
  bool has_few_values() const {
    return distinct > 1 && distinct <= 20 && 2 * distinct <= num_values();
  }
  // Whether it holds whole numbers that differ, and at least this share of those from 0 or 1 on.
  bool fills_range(double share) const;
  bool is_free_text() const;  // text that rarely repeats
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
