// Recognizes formats that Millrace does not read by a file's first bytes, and says how to convert
// them. Pure functions.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>

namespace millrace {

// How much of a file's start the functions below need.
inline constexpr std::size_t kSignatureBytes = 512;

// The last two are Python statements that read the file `{0}`, or empty.
struct FileFormat {
  std::string_view name;             // "a Parquet file"
  std::string_view reads_table{};    // into the pandas DataFrame `t`
  std::string_view reads_tensors{};  // into `t`, a dict of PyTorch tensors
};

// Null for text, and for an unknown format.
const FileFormat* binary_format(std::string_view start);
// Text that would be misread as rows with separators. `start` is decoded. Null for any other.
const FileFormat* structured_text_format(std::string_view start);

// Whether this decoded text starts with a line that is a whole JSON object, or with a title above
// one.
bool starts_json_lines(std::string_view start);
// A blank line, a comment, or Markdown's code fence.
bool is_json_lines_remark(std::string_view line);

enum class WantedFormat { kTable, kText, kSafetensors };

// "expected ..., found a Parquet file; convert it in Python: `...`"
std::string wrong_format_message(const FileFormat& found, WantedFormat wanted,
                                 const std::string& path);

}  // namespace millrace
