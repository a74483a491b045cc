#include "millrace/tools/table/table_reader.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/folded_name.h"
#include "millrace/tools/table/cells.h"
#include "millrace/tools/table/internal/header.h"
#include "millrace/tools/table/internal/separator.h"
#include "millrace/tools/table/messages.h"

namespace millrace::table {
namespace {

RowOptions row_options(const Source& source, const TableOptions& options) {
  RowOptions rows = options.rows;
  if (!options.detect && !rows.separator) {
    rows.separator = candidate_separators(source, rows.encoding).front();
  }
  return rows;
}

std::vector<Row> read_leading_rows(RowReader& reader, const TableOptions& options) {
  constexpr std::size_t kMaxRows = 200;
  constexpr std::size_t kMaxCells = 2 * RowReader::kMaxColumns;
  std::vector<Row> rows;
  std::size_t cells = 0;
  for (Row row; rows.size() < kMaxRows && cells < kMaxCells && reader.next(row);) {
    cells += row.fields.size();
    if (options.repair) {
      options.repair(row);
    }
    rows.push_back(row);
  }
  // NumPy writes the header as a comment.
  if (rows.size() > 1 && rows[0].cell(0) == "#" &&
      rows[0].fields.size() == rows[1].fields.size() + 1) {
    rows[0].fields.erase(rows[0].fields.begin());
  } else if (rows.size() > 1 && rows[0].cell(0).starts_with("# ") && rows[0].fields.size() > 1 &&
             rows[0].fields.size() == rows[1].fields.size() &&
             !internal::is_comment(rows[1].cell(0))) {
    rows[0].fields[0].erase(0, 2);
  }
  return rows;
}

std::vector<std::string> start_notes(const TableReader& reader, const std::vector<Row>& rows,
                                     const internal::TableStart& start,
                                     const TableOptions& options) {
  const std::string& path = reader.path();
  std::vector<std::string> notes;
  const auto text_of = [&](std::size_t index) {
    return in_quotes(trim(join(rows[index].fields, " ")));
  };
  const std::size_t first = start.header.value_or(start.data);
  if (first > 0) {
    notes.push_back(
        note_at(path, rows[0].line,
                fmt::format("skipped {} above the table: {}",
                            counted(static_cast<int64_t>(first), "title row"), text_of(0))));
  }
  if (start.data > first + 1) {
    notes.push_back(
        warning_at(path, rows[first + 1].line,
                   fmt::format("skipped {} without numbers below the header: {}",
                               counted(static_cast<int64_t>(start.data - first - 1), "row"),
                               text_of(first + 1))));
  }
  // A row that names no existing file is no sample, whatever else it is.
  if (start.header_may_be_data && !options.data_tests.empty()) {
    notes.push_back(
        note_at(path, rows[first].line, fmt::format("{} is read as a header", text_of(first))));
  } else if (!start.header && !options.header && options.has_keys) {
    notes.push_back(
        note_at(path, rows[first].line, "no header found, so this row is data (see data.header)"));
  }
  return notes;
}

// The only decimal mark with which the cell is a number.
std::optional<char> evident_decimal(const std::string& cell) {
  const bool point = parse_number(cell, '.').has_value();
  return point == parse_number(cell, ',').has_value() ? std::nullopt
                                                      : std::optional(point ? '.' : ',');
}

bool has_point_or_comma(const std::string& cell) {
  return std::ranges::any_of(cell, [](char c) { return c == '.' || c == ','; });
}

}  // namespace

TableReader::TableReader(const Source& source, TableOptions options)
    : options_(std::move(options)),
      rows_(source, row_options(source, options_)),
      leading_(read_leading_rows(rows_, options_)) {
  if (leading_.empty()) {
    return;
  }
  const bool is_json = rows_.json_columns().has_value();
  if (is_json) {
    options_.decimal = '.';
  }
  const internal::TableStart start =
      is_json ? internal::TableStart{0, 1} : internal::find_table_start(leading_, options_);
  notes_ = start_notes(*this, leading_, start, options_);
  header_may_be_data_ = start.header_may_be_data && options_.data_tests.empty();
  Row first = leading_[start.header.value_or(start.data)];
  leading_.erase(leading_.begin(), leading_.begin() + static_cast<std::ptrdiff_t>(start.data));
  if (start.header && !is_json && internal::lacks_index_name(first, leading_, options_)) {
    first.fields.insert(first.fields.begin(), "");
    notes_.push_back(note_at(path(), first.line,
                             "the header is one name short, so column 1 is taken as row names"));
  } else if (options_.pads_header && !leading_.empty()) {
    first.fields.resize(std::max(first.fields.size(), leading_[0].used_width()));
  }
  padded_width_ = first.fields.size();
  width_ = std::max<std::size_t>(first.used_width(), 1);
  for (const Row& row : leading_) {
    width_ = std::max(width_, std::min(row.used_width(), first.fields.size()));
  }
  if (start.header) {
    header_ = std::move(first);
    header_.fields.resize(width_);
  }
  std::erase_if(leading_, [this](const Row& row) { return skip(row); });
  find_decimal();
}

bool TableReader::next(Row& row) {
  if (num_returned_ < leading_.size()) {
    row = leading_[num_returned_++];
    return true;
  }
  while (rows_.next(row)) {
    if (options_.repair && row.used_width() > width_) {
      options_.repair(row);
    }
    if (!skip(row)) {
      return true;
    }
  }
  return false;
}

// Whether the row is no data. Joining two files puts a header among the rows.
bool TableReader::skip(const Row& row) {
  if (width_ > 1 && row.used_width() == 0) {
    return true;
  }
  const bool is_header =
      has_header() && width_ > 1 && row.fields.size() >= width_ &&
      std::equal(header_.fields.begin(), header_.fields.end(), row.fields.begin()) &&
      !parse_number(row.cell(0));
  const bool is_comment = (row.fields.size() < width_ || row.used_width() > width_) &&
                          internal::is_comment(row.cell(0)) &&
                          !internal::starts_with_data(row, options_);
  if (!is_header && !is_comment) {
    return false;
  }
  skipped_.add(row.line);
  return true;
}

void TableReader::check_width(const Row& row) const {
  const bool is_short = row.fields.size() < width_;
  if (is_short || row.used_width() > width_) {
    throw error(row.line,
                fmt::format("expected {} as in the {}, found {}; {}",
                            counted(static_cast<int64_t>(width_), "column"),
                            has_header() ? "header" : "first row",
                            is_short ? row.fields.size() : row.used_width(),
                            is_short ? "complete the row, or remove it if it is not data"
                                     : "put a value that contains the separator in double quotes"));
  }
}

std::size_t TableReader::find_column(const std::string& name, std::string_view key) const {
  const std::vector<std::string>& names = header_.fields;
  std::vector<std::size_t> found;
  for (const bool folds : {false, true}) {
    if (folds && (!found.empty() || parse_whole_number(name) || folded_name(name).empty())) {
      break;
    }
    const std::string wanted = folds ? folded_name(name) : name;
    for (std::size_t column = 0; column < names.size(); ++column) {
      if (folds ? folded_name(names[column]) == wanted : names[column] == wanted) {
        found.push_back(column);
      }
    }
  }
  if (found.size() > 1 && options_.detect) {
    throw error(header_.line,
                fmt::format("{}: columns {} and {} are both called {}; give a position", key,
                            found[0] + 1, found[1] + 1, in_quotes(name)));
  }
  if (!found.empty()) {
    return found[0];
  }
  const auto width = static_cast<int64_t>(width_);
  const std::optional<int64_t> position = parse_whole_number(name);
  if (position && *position != 0 && *position >= -width && *position <= width) {
    return static_cast<std::size_t>(*position > 0 ? *position - 1 : width + *position);
  }
  if (position || names.empty()) {
    throw error(header_.line, fmt::format("{}: {}expected a position from 1 to {}, found {}", key,
                                          position ? "" : "the table has no header; ", width,
                                          position ? std::to_string(*position) : in_quotes(name)));
  }
  const std::string hint = did_you_mean(name, names);
  throw error(header_.line, fmt::format("{}: the header has no column {}{}", key, in_quotes(name),
                                        hint.empty() ? "; it has " + short_list(names) : hint));
}

std::string TableReader::header_advice(bool value) const {
  if (options_.header_key.empty() || options_.header == value) {
    return "";
  }
  return fmt::format("; set {} = {} if it is {}", options_.header_key, value,
                     value ? "a header" : "data");
}

std::string TableReader::describe_column(std::size_t column) const {
  const std::string& name = header_.cell(column);
  return "column " + (name.empty() ? std::to_string(column + 1) : in_quotes(name));
}

void TableReader::find_decimal() {
  decimal_ = options_.detect ? options_.decimal : options_.decimal.value_or('.');
  if (decimal_) {
    return;
  }
  int64_t points = 0;
  int64_t commas = 0;
  for (const Row& row : leading_) {
    for (const std::string& cell : row.fields) {
      if (const auto mark = has_point_or_comma(cell) ? evident_decimal(cell) : std::nullopt) {
        ++(*mark == '.' ? points : commas);
      }
    }
  }
  if (points + commas > 0) {
    decimal_ = commas > points ? ',' : '.';
  }
}

void TableReader::learn_decimal(const Row& row, std::size_t column) {
  const std::string& cell = row.cell(column);
  decimal_ = evident_decimal(cell);
  if (decimal_ || !parse_any_number(cell)) {
    return;
  }
  // Where commas separate the columns, a point is the decimal mark by convention.
  const bool has_comma = cell.find(',') != std::string::npos;
  const bool is_ambiguous = options_.strict ? has_comma || separator().value_or(',') != ','
                                            : has_comma && separator() != ',';
  if (is_ambiguous && !options_.fallback_decimal) {
    throw error(row, column,
                fmt::format("the {0} in {1} may be a decimal {0} or separate thousands; {2}",
                            has_comma ? "comma" : "point", in_quotes(cell),
                            options_.has_keys ? R"(set data.decimal to "," or ".")"
                                              : "write it without a thousands separator, or with "
                                                "a fourth decimal place"));
  }
  decimal_ = options_.fallback_decimal.value_or('.');
}

double TableReader::number(const Row& row, std::size_t column) {
  const std::string& cell = row.cell(column);
  if (!decimal_ && has_point_or_comma(cell)) {
    learn_decimal(row, column);
  }
  const std::optional<double> value = parse_number(cell, decimal_.value_or('.'));
  if (value && std::abs(*value) <= std::numeric_limits<float>::max()) {
    return *value;
  }
  if (!value && parse_any_number(cell)) {
    throw error(
        row, column,
        fmt::format(
            "expected a number with a decimal {}, found {}; use one decimal mark throughout{}",
            decimal_ == ',' ? "comma" : "point", in_quotes(cell),
            options_.has_keys ? " (data.decimal)" : ""));
  }
  throw error(row, column,
              fmt::format("expected a finite float32 number, found {}{}", in_quotes(cell),
                          options_.has_keys ? "; correct it, or list it in data.missing" : ""));
}

std::vector<std::string> TableReader::notes() const {
  std::vector<std::string> notes = notes_;
  if (header_may_be_data_) {
    notes.push_back(
        doubt(header_.line,
              fmt::format("cannot tell whether {} is a header or data; {}",
                          in_quotes(trim(join(header_.fields, " "))),
                          options_.header_key.empty()
                              ? "remove it if it is a header, or move it down"
                              : fmt::format("set {} to true or false", options_.header_key))));
  }
  if (const SkippedRows& marked = rows_.comments_like_rows(); marked.count > 0) {
    notes.push_back(doubt(marked.first_line,
                          "cannot tell whether this line is a comment or data; put a space after "
                          "the mark of a comment, or the first value in double quotes"));
  }
  if (const SkippedRows& empty = rows_.empty_rows(); empty.count > 0) {
    notes.push_back(note_at(path(), empty.first_line,
                            fmt::format("skipped {} of empty cells", counted(empty.count, "row"))));
  }
  for (const SkippedRows& rows : {rows_.comments(), skipped_}) {
    if (rows.count > 0) {
      notes.push_back(note_at(path(), rows.first_line,
                              fmt::format("skipped {} with a comment or a copy of the header",
                                          counted(rows.count, "row"))));
    }
  }
  return notes;
}

std::string TableReader::doubt(int line, const std::string& message) const {
  if (options_.strict) {
    throw error(line, message);
  }
  return warning_at(path(), line, message);
}

bool TableReader::holds_lists(std::size_t column) const {
  const auto& json = rows_.json_columns();
  return json && std::ranges::binary_search(json->nested(), header_.cell(column));
}

Error TableReader::error(int line, const std::string& message) const {
  return Error(ErrorCode::kBadFile, message).in_file(path(), line);
}

Error TableReader::error(const Row& row, std::size_t column, const std::string& message) const {
  return error(row.line, fmt::format("{}: {}", describe_column(column), message));
}

}  // namespace millrace::table
