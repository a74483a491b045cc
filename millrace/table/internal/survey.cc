#include "millrace/table/internal/survey.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <optional>

namespace millrace::table::internal {
namespace {

void survey_number(double value, ColumnSurvey& column) {
  const bool is_first = column.numbers++ == 0;
  column.has_fractions = column.has_fractions || value != std::floor(value);
  column.counts_rows =
      column.counts_rows && (is_first ? value == 0 || value == 1 : value == column.last_number + 1);
  column.increases = column.increases && (is_first || value > column.last_number);
  column.long_numbers += value >= 1e5 ? 1 : 0;
  column.last_number = value;
}

void survey_text(const std::string& cell, int line, ColumnSurvey& column) {
  if (column.texts++ == 0) {
    column.first_text = cell;
    column.first_text_line = line;
  }
  column.spellings.add(cell, line);
  column.texts_differ = column.texts_differ || cell != column.first_text;
}

bool is_totals_row(const Row& row) {
  const auto first =
      std::ranges::find_if(row.fields, [](const std::string& cell) { return !cell.empty(); });
  return first != row.fields.end() && is_one_of(*first, {"total", "totals", "grandtotal", "sum"});
}

}  // namespace

bool ColumnSurvey::has_stray_text() const {
  if (texts == 0 || numbers == 0) {
    return false;
  }
  const bool is_one_marker = !texts_differ && (texts == 1 || has_fractions || distinct > 10);
  return is_one_marker || numbers >= 20 * texts || (has_fractions && numbers >= texts);
}

Survey survey_table(TableReader& reader, const MissingMarkers& missing) {
  constexpr std::size_t kSampleSize = 1000;
  Survey survey{.columns = std::vector<ColumnSurvey>(reader.width())};
  std::vector<std::vector<uint32_t>> hashes(reader.width());
  int64_t num_totals = 0;
  for (Row row; reader.next(row); ++survey.num_rows) {
    reader.check_width(row);
    survey.totals_line = is_totals_row(row) && num_totals++ == 0 ? row.line : 0;
    const char decimal = reader.decimal().value_or('.');
    for (std::size_t position = 0; position < reader.width(); ++position) {
      const std::string& cell = row.fields[position];
      ColumnSurvey& column = survey.columns[position];
      if (missing.matches(cell, true)) {
        column.placeholders += missing.matches(cell, false) ? 0 : 1;
        column.spellings.add(cell, row.line);
        continue;
      }
      std::optional<double> value = parse_number(cell, decimal);
      value = value ? value : parse_number(cell, decimal == '.' ? ',' : '.');
      if (value) {
        survey_number(*value, column);
      } else {
        survey_text(cell, row.line, column);
      }
      if (hashes[position].size() < kSampleSize) {
        hashes[position].push_back(static_cast<uint32_t>(std::hash<std::string>()(cell)));
      }
    }
  }
  for (std::size_t position = 0; position < reader.width(); ++position) {
    std::vector<uint32_t>& sample = hashes[position];
    std::ranges::sort(sample);
    survey.columns[position].sampled = std::ssize(sample);
    survey.columns[position].distinct = std::unique(sample.begin(), sample.end()) - sample.begin();
  }
  return survey;
}

}  // namespace millrace::table::internal
