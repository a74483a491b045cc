#include "millrace/tools/table/internal/survey.h"

#include <algorithm>
#include <cctype>
#include <cmath>
#include <optional>

#include "millrace/tools/table/internal/distinct_values.h"

namespace millrace::table::internal {
namespace {

void survey_number(double value, ColumnSurvey& column) {
  ++column.numbers;
  column.has_fractions = column.has_fractions || value != std::floor(value);
  column.lowest = std::min(column.lowest, value);
  column.highest = std::max(column.highest, value);
  column.long_numbers += value >= 1e5 ? 1 : 0;
}

// With anything but a letter, or with the name of a month.
bool starts_like_quantity(std::string_view cell) {
  const std::string_view word = cell.substr(0, cell.find_first_of(" -/.,0123456789"));
  return std::isalpha(static_cast<unsigned char>(cell[0])) == 0 ||
         parse_date("1 " + std::string(word) + " 2000", DateOrder::kDayFirst);
}

void survey_text(const std::string& cell, int line, ColumnSurvey& column) {
  if (column.texts++ == 0) {
    column.first_text = cell;
    column.first_text_line = line;
  }
  column.booleans += parse_boolean(cell) ? 1 : 0;
  if (cell.find_first_of("0123456789") != std::string::npos) {
    ++column.with_digits;
    column.quantities += starts_like_quantity(cell) ? 1 : 0;
  }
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

bool ColumnSurvey::fills_range(double share) const {
  return is_numeric() && !has_fractions && !has_repeats && lowest >= 0 &&
         static_cast<double>(numbers) >= share * (highest + (lowest == 0 ? 1 : 0));
}

bool ColumnSurvey::is_free_text() const {
  return texts > 0 && !has_stray_text() && distinct >= kMinValuesToGuess &&
         2 * distinct > num_values();
}

Survey survey_table(TableReader& reader, const MissingMarkers& missing) {
  Survey survey{.columns = std::vector<ColumnSurvey>(reader.width())};
  std::vector<DistinctValues> distinct(reader.width());
  int64_t num_totals = 0;
  for (Row row; reader.next(row); ++survey.num_rows) {
    reader.check_width(row);
    survey.totals_line = is_totals_row(row) && num_totals++ == 0 ? row.line : 0;
    const char decimal = reader.decimal().value_or('.');
    for (std::size_t position = 0; position < reader.width(); ++position) {
      const std::string& cell = row.fields[position];
      ColumnSurvey& column = survey.columns[position];
      if (missing.matches(cell, true)) {
        if (!missing.matches(cell, false)) {
          ++column.placeholders;
        } else if (!cell.empty() && column.first_marker.empty()) {
          column.first_marker = cell;
          column.first_marker_line = row.line;
        }
        continue;
      }
      std::optional<double> value = parse_number(cell, decimal);
      value = value ? value : parse_number(cell, decimal == '.' ? ',' : '.');
      if (value) {
        survey_number(*value, column);
      } else {
        survey_text(cell, row.line, column);
      }
      if ((value || !column.dates.add(cell)) && column.first_undated_line == 0) {
        column.first_undated = cell;
        column.first_undated_line = row.line;
      }
      distinct[position].add(cell);
    }
  }
  for (std::size_t position = 0; position < reader.width(); ++position) {
    survey.columns[position].distinct = distinct[position].count();
    survey.columns[position].has_repeats = distinct[position].has_repeats();
  }
  return survey;
}

}  // namespace millrace::table::internal
