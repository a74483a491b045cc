#include "millrace/gnn/internal/table_reader.h"

#include <fmt/format.h>

#include <algorithm>
#include <cctype>
#include <charconv>
#include <cmath>
#include <utility>

#include "millrace/base/csv.h"
#include "millrace/base/text.h"

namespace millrace::gnn::internal {
namespace {

constexpr std::size_t kLeadingRows = 20;  // that decide the separator, and that may be headers

std::string_view without_blanks(std::string_view text) {
  while (!text.empty() && (text.front() == ' ' || text.front() == '\t')) {
    text.remove_prefix(1);
  }
  while (!text.empty() && (text.back() == ' ' || text.back() == '\t')) {
    text.remove_suffix(1);
  }
  return text;
}

bool is_blank_or_comment(std::string_view line) {
  line = without_blanks(line);
  const auto starts_line = [&](std::string_view start) { return line.starts_with(start); };
  const auto spreadsheet_errors = {"#N/A", "#DIV/0!", "#NAME?", "#NUM!", "#REF!", "#VALUE!"};
  return line.empty() || line[0] == '%' ||
         (line[0] == '#' && std::ranges::none_of(spreadsheet_errors, starts_line));
}

// A space separates only after a number, because names have spaces too.
bool is_separated_by(std::string_view line, char separator) {
  line = without_blanks(line);
  if (separator == ' ') {
    const std::size_t end = line.find_first_of(" \t");
    return end != std::string_view::npos && parse_number(line.substr(0, end)).has_value();
  }
  bool quoted = false;
  char previous = '\0';
  return std::ranges::any_of(line, [&](char c) {
    quoted = quoted != (c == '"');
    return std::exchange(previous, c) != ',' && c == separator && !quoted;
  });
}

// The comma comes late, because it may be a decimal comma.
std::optional<char> find_separator(std::string_view start) {
  std::vector<std::string_view> lines;
  while (!start.empty() && lines.size() < kLeadingRows) {
    const std::string_view line = start.substr(0, start.find('\n'));
    start.remove_prefix(std::min(line.size() + 1, start.size()));
    if (!is_blank_or_comment(line)) {
      lines.push_back(line);
    }
  }
  std::optional<char> best;
  int64_t most = 0;
  for (const char separator : {';', '\t', '|', ',', ' '}) {
    const int64_t count = std::ranges::count_if(
        lines, [&](std::string_view line) { return is_separated_by(line, separator); });
    if (count > 2 * most && 4 * count >= std::ssize(lines)) {
      best = separator;
      most = count;
    }
  }
  return best;
}

}  // namespace

std::optional<double> parse_number(std::string_view text) {
  text.remove_prefix(text.starts_with('+') ? 1 : 0);
  double value = 0;
  const auto [end, failure] = std::from_chars(text.begin(), text.end(), value);
  return failure == std::errc() && end == text.end() ? std::optional(value) : std::nullopt;
}

std::optional<int64_t> parse_whole_number(std::string_view text) {
  int64_t whole = 0;
  const auto [end, failure] = std::from_chars(text.begin(), text.end(), whole);
  if (failure == std::errc() && end == text.end()) {
    return whole;
  }
  const std::optional<double> value = parse_number(text);
  const bool may_be_thousands = text.ends_with(".000");
  if (value && std::abs(*value) < 0x1p53 && *value == std::floor(*value) && !may_be_thousands) {
    return static_cast<int64_t>(*value);
  }
  return std::nullopt;
}

bool is_one_of(std::string_view text, Names names) {
  return std::ranges::any_of(names, [&](std::string_view name) {
    return std::ranges::equal(text, name,
                              [](unsigned char a, char b) { return std::tolower(a) == b; });
  });
}

bool names_node_column(std::string_view text) {
  return is_one_of(text, {"node", "id", "node_id", "node id", "nodeid", "index", "idx"});
}

TableReader::TableReader(const std::string& path)
    : lines_(path), separator_(find_separator(lines_.peek())) {
  advance();
}

void TableReader::advance() {
  has_row_ = true;
  while (const std::optional<std::string_view> line = lines_.next()) {
    if (is_blank_or_comment(*line)) {
      continue;
    }
    split_row(*line);
    while (!fields_.empty() && fields_.back().empty()) {
      fields_.pop_back();
    }
    if (!fields_.empty() || *line == "\"\"") {  // the latter is pandas' missing value in one column
      return;
    }
  }
  fields_.clear();
  has_row_ = false;
}

void TableReader::split_row(std::string_view text) {
  fields_.clear();
  const bool by_spaces = separator_ == ' ';
  const auto is_special = [](unsigned char c) { return c == '"' || c >= 0x80; };
  if (std::ranges::any_of(text, is_special)) {
    split_quoted_row(text);
    return;
  }
  const char separator = separator_.value_or(',');
  for (std::size_t begin = 0, end = 0; end <= text.size(); ++end) {
    if (end == text.size() || text[end] == separator || (by_spaces && text[end] == '\t')) {
      if (!by_spaces || end > begin) {
        fields_.push_back(without_blanks(text.substr(begin, end - begin)));
      }
      begin = end + 1;
    }
  }
}

void TableReader::split_quoted_row(std::string_view text) {
  try {
    unquoted_ = CsvReader(text, separator_.value_or(','), path()).next().value_or(CsvRow{}).fields;
  } catch (const Error& failure) {
    throw error(failure.message());
  }
  if (separator_ == ' ') {
    std::erase(unquoted_, "");
  }
  fields_.assign(unquoted_.begin(), unquoted_.end());
}

// Columns have names, or after a column of nodes the numbers from 0, as pandas writes them.
bool TableReader::is_header() const {
  const bool starts_with_nodes = field(0).empty() || names_node_column(field(0));
  for (std::size_t column = 0; column < fields_.size(); ++column) {
    const bool is_column_number =
        starts_with_nodes && fields_[column] == std::to_string(column - 1);
    const std::string_view before_comma = fields_[column].substr(0, fields_[column].find(','));
    if (parse_number(before_comma) && !is_column_number) {
      return false;
    }
  }
  return has_row_;
}

std::vector<std::string> TableReader::take_header() {
  std::vector<std::string> header;
  for (std::size_t rows = 0; is_header(); ++rows) {
    if (std::ranges::none_of(header, names_node_column)) {  // else this is a row of units
      header.assign(fields_.begin(), fields_.end());
    }
    const Error no_numbers = error(
        fmt::format("expected numbers, found {}; nodes are numbered from 0", in_quotes(field(0))));
    advance();
    if (rows == kLeadingRows || (rows > 0 && !has_row_)) {
      throw Error(no_numbers);
    }
  }
  return header;
}

std::string_view TableReader::field(std::size_t column) const {
  return column < fields_.size() ? fields_[column] : std::string_view();
}

Node TableReader::node(std::size_t column, int64_t num_nodes) const {
  const std::optional<int64_t> number = parse_whole_number(field(column));
  if (!number) {
    throw error(fmt::format("expected a node number in column {}, found {}", column + 1,
                            in_quotes(field(column))));
  }
  if (*number < 0 || *number >= num_nodes) {
    throw error(fmt::format("node {} is out of range: the rows of the features are nodes 0 to {}",
                            *number, num_nodes - 1));
  }
  return static_cast<Node>(*number);
}

float TableReader::finite_number(std::size_t column) const {
  std::optional<double> value = parse_number(field(column));
  if (!value && separator_.value_or(',') != ',') {
    std::string text(field(column));
    std::ranges::replace(text, ',', '.');
    value = parse_number(text);
  }
  if (!value || !std::isfinite(static_cast<float>(*value))) {
    throw error(fmt::format("expected a finite float32 number in column {}, found {}", column + 1,
                            in_quotes(field(column))));
  }
  return static_cast<float>(*value);
}

}  // namespace millrace::gnn::internal
