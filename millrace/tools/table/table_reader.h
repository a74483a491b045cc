// Streams the data rows of a table, after finding its titles, header and decimal mark in the first
// rows. docs/tables.md gives the rules.
#pragma once

#include <cstddef>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/tools/table/row_reader.h"

namespace millrace::table {

struct TableOptions {
  RowOptions rows{};
  std::optional<bool> header{};   // default: detected
  std::optional<char> decimal{};  // '.' or ','; default: detected
  // Column names that mark a row as the header, besides the usual ones of labels and IDs.
  std::vector<std::string> known_names{};
  // Whether a table without numbers needs such a name to have a header, as a list of named edges.
  bool header_needs_known_name = false;
  std::optional<char> fallback_decimal{};  // if the first rows do not tell
  // False: the table starts in the first row, which is a header by default.
  bool detect = true;
  // Whether what has two readings is an error. False, for runs of earlier releases: see doubt().
  bool strict = true;
  // Whether messages may refer to the keys data.header, data.decimal and data.missing.
  bool has_keys = false;
  // Whether the header may name only the first columns, as `source,target` above weighted edges.
  bool pads_header = false;
  std::string header_key{};  // that sets `header`, for messages; empty if there is none
  // Tests for cells that only data rows have, such as image names, the most reliable first. The
  // header is above the first row with such a cell.
  std::vector<std::function<bool(const std::string&)>> data_tests{};
  std::vector<std::string> data_names{};  // known names of the column of those cells, folded
  // Joins fields that lack their quotes. It gets the leading rows, and later ones that are too
  // wide.
  std::function<void(Row&)> repair{};
};

// Errors are Error(kBadFile) with file and line. An empty file has no rows and width 0.
class TableReader {
 public:
  explicit TableReader(const Source& source, TableOptions options = {});

  // Reads the next data row, of any width. False at the end.
  bool next(Row& row);
  // Up to 200 of the first data rows. next() returns them too.
  const std::vector<Row>& leading_rows() const { return leading_; }

  bool has_header() const { return !header_.fields.empty(); }
  const Row& header() const { return header_; }               // width() names, or none
  std::size_t width() const { return width_; }                // without empty columns at the end
  std::size_t padded_width() const { return padded_width_; }  // of the first row, with them
  void check_width(const Row& row) const;

  // The column with this name, or else at this position: from 1, or from -1 for the last. Errors
  // name `key`, such as "data.label_column".
  std::size_t find_column(const std::string& name, std::string_view key) const;
  std::string describe_column(std::size_t column) const;  // "column `age`" or "column 3"

  // The cell as a finite number in the range of float32. Throws for anything else, including a
  // missing value and an ambiguous 1,234 or 1.234.
  double number(const Row& row, std::size_t column);
  std::optional<char> decimal() const { return decimal_; }  // nothing: no number has shown it yet

  // Lines for the user about the rows skipped so far. Some start with "warning: ". Throws if the
  // header may be data; this waits until here so that a caller can first settle it by other means.
  std::vector<std::string> notes() const;
  // Reports data that has two readings, or would be dropped. `message` names the key that settles
  // it. Throws, or without TableOptions::strict returns a warning.
  std::string doubt(int line, const std::string& message) const;
  bool holds_lists(std::size_t column) const;  // or objects, in JSON Lines

  std::string header_advice(bool value) const;  // "; set data.header = true if ...", or empty

  std::optional<char> separator() const { return rows_.separator(); }
  const std::string& path() const { return rows_.path(); }
  Error error(int line, const std::string& message) const;
  Error error(const Row& row, std::size_t column, const std::string& message) const;

 private:
  void find_decimal();
  void learn_decimal(const Row& row, std::size_t column);
  bool skip(const Row& row);

  TableOptions options_;
  RowReader rows_;
  std::vector<Row> leading_;
  std::size_t num_returned_ = 0;  // of leading_
  Row header_;
  bool header_may_be_data_ = false;
  std::size_t width_ = 0;
  std::size_t padded_width_ = 0;
  std::optional<char> decimal_;
  std::vector<std::string> notes_;
  SkippedRows skipped_;  // among the data rows
};

}  // namespace millrace::table
