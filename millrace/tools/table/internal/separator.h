// Detects a table's separator from the start of its text.
#pragma once

#include <optional>
#include <string>
#include <string_view>

namespace millrace::table::internal {

// It starts with # or %, and is no spreadsheet error such as #N/A.
bool is_comment(std::string_view line);

// The X of Excel's first line `sep=X`, which may be in quotes.
std::optional<char> declared_separator(std::string_view text);
// Nothing for a single column.
std::optional<char> detect_separator(std::string_view text);
// See candidate_separators. Runs with data.detect = false depend on the first of the result.
std::string separators_by_frequency(std::string_view text);

}  // namespace millrace::table::internal
