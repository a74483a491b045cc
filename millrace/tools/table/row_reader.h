// Streams the rows of a delimited text file: RFC 4180, with the separators and stray spaces that
// spreadsheets and people add. Knows nothing of headers; see table_reader.h. JSON Lines gives a row
// of all keys, and then a row per line. Other known formats are rejected by name.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/base/line_reader.h"
#include "millrace/tools/table/internal/json_lines.h"

namespace millrace::table {

struct Source {
  std::string path;                         // plain or gzip
  std::optional<std::string_view> bytes{};  // read in place of the file; not gzip
};

struct Row {
  int line = 0;                       // where it starts, from 1
  std::vector<std::string> fields{};  // without quotes and surrounding spaces

  const std::string& cell(std::size_t column) const;  // empty beyond the last field
  std::size_t used_width() const;                     // without the empty fields at the end
};

struct RowOptions {
  std::optional<char> separator{};  // ' ' means any run of spaces and tabs; default: detected
  bool skip_comments = false;       // lines that start with # or %
  TextEncoding encoding{};
};

struct SkippedRows {
  int64_t count = 0;
  int first_line = 0;

  void add(int line) { first_line = count++ == 0 ? line : first_line; }
};

// Errors are Error(kBadFile) with file and line.
class RowReader {
 public:
  static constexpr std::size_t kMaxColumns = std::size_t{1} << 20;

  explicit RowReader(const Source& source, const RowOptions& options = {});

  // Reads the next row that has a non-empty field, or is `""`: pandas' missing value in a single
  // column. Reuses the memory of `row`. False at the end.
  bool next(Row& row);

  std::optional<char> separator() const { return separator_; }  // nothing: a single column, or JSON
  const std::optional<internal::JsonColumns>& json_columns() const { return json_; }
  const std::string& path() const { return lines_.path(); }
  // Plain ones below the first row, and those like `#source,target` above it.
  const SkippedRows& comments() const { return comments_; }
  // Those like `#tag,1` below the first row.
  const SkippedRows& comments_like_rows() const { return comments_like_rows_; }
  const SkippedRows& empty_rows() const { return empty_; }  // such as `,,,`

 private:
  bool next_record(Row& row);
  void split_line(Row& row);
  bool is_lone_quote();
  bool read_quoted(std::string& field);
  bool is_separator(char c) const;
  void skip_blanks();

  LineReader lines_;
  std::optional<internal::JsonColumns> json_;
  std::optional<char> separator_;
  bool skip_comments_;
  bool has_rows_ = false;
  SkippedRows comments_;
  SkippedRows comments_like_rows_;
  SkippedRows empty_;
  std::size_t last_width_ = 0;  // of the last row
  std::size_t num_fields_ = 0;  // that have begun in this row
  std::string_view rest_;       // of the current line
  std::string held_;            // what rest_ refers to after a look at the next line
};

// Those of , ; tab and | that the first lines contain, the most frequent first; never empty. A
// first line `sep=X` settles it. For callers that can tell a wrong separator by its result.
std::string candidate_separators(const Source& source, const TextEncoding& encoding = {});

}  // namespace millrace::table
