// The rows of a table of numbers, one line each, separated by semicolons, tabs, bars, commas or
// spaces. Empty rows, and lines that start with # or %, are skipped.
#pragma once

#include <cstdint>
#include <initializer_list>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "millrace/base/line_reader.h"
#include "millrace/gnn/block.h"

namespace millrace::gnn::internal {

std::optional<double> parse_number(std::string_view text);  // may be NaN or infinite
// Also 12.0 and 1.2e+01, which NumPy and pandas write.
std::optional<int64_t> parse_whole_number(std::string_view text);

using Names = std::initializer_list<std::string_view>;
bool is_one_of(std::string_view text, Names names);  // `names` are in lower case; `text` in any
bool names_node_column(std::string_view text);

// Errors are Error(kBadFile) with file and line.
class TableReader {
 public:
  explicit TableReader(const std::string& path);  // starts at the first row

  bool has_row() const { return has_row_; }
  void advance();
  // Advances past the leading rows without numbers, and returns the columns' names, if any.
  std::vector<std::string> take_header();

  bool has_separator() const { return separator_.has_value(); }
  // Without empty fields at the end of the row.
  std::size_t num_fields() const { return fields_.size(); }
  std::string_view field(std::size_t column) const;  // empty beyond num_fields()
  Node node(std::size_t column, int64_t num_nodes) const;
  float finite_number(std::size_t column) const;

  const std::string& path() const { return lines_.path(); }
  int line() const { return lines_.line(); }
  Error error(std::string message) const { return lines_.error(std::move(message)); }

 private:
  void split_row(std::string_view text);
  void split_quoted_row(std::string_view text);
  bool is_header() const;

  LineReader lines_;
  std::optional<char> separator_;
  std::vector<std::string_view> fields_;
  std::vector<std::string> unquoted_;  // what fields_ refers to if the line has quotes
  bool has_row_ = false;
};

}  // namespace millrace::gnn::internal
