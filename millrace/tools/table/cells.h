// What the text of one cell means: a number, a missing value, or the name of a special column.
#pragma once

#include <cstdint>
#include <initializer_list>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace millrace::table {

// A number as programs write it. It may be NaN or infinite.
std::optional<double> parse_number(std::string_view text);
// Also as people write it, with the decimal mark '.' or ',': thousands separators, a currency or
// percent sign (which is ignored), full-width digits, and a typographic, trailing or bracket minus.
std::optional<double> parse_number(std::string_view text, char decimal);
std::optional<double> parse_any_number(std::string_view text);  // with either decimal mark
// Also 12.0 and 1.2e+01, which NumPy and pandas write.
std::optional<int64_t> parse_whole_number(std::string_view text);

std::optional<bool> parse_boolean(std::string_view text);  // true or false, in any case
std::optional<bool> parse_flag(std::string_view text);     // also 1 and 0

// An empty cell, NA, N/A, NaN, null, ? or a spreadsheet error such as #DIV/0!.
bool is_missing(std::string_view text);
// Also None, a dash and the like, which are ordinary values in a column of text.
bool is_missing_number(std::string_view text);

// The user's markers for missing values, or else those above. An empty cell is always missing.
struct MissingMarkers {
  std::optional<std::vector<std::string>> given{};

  bool matches(std::string_view text, bool among_numbers) const;
};

using Names = std::initializer_list<std::string_view>;
// Whether `text` is in `lower_case`, if the case of ASCII letters is ignored.
bool equals_any_case(std::string_view text, Names lower_case);
// Whether folded_name(text) is in `names`: "Node ID" is one of {"nodeid"}.
bool is_one_of(std::string_view text, Names names);
bool is_label_name(std::string_view name);  // label, class, target, ...
bool is_index_name(std::string_view name);  // "", "Unnamed: 0", index, rownames, ...
bool is_id_name(std::string_view name);     // id, paper_id, PassengerId, ...

}  // namespace millrace::table
