#include "millrace/tools/table/cells.h"

#include <algorithm>
#include <array>
#include <charconv>
#include <cmath>
#include <utility>

#include "millrace/base/folded_name.h"
#include "millrace/base/text.h"

namespace millrace::table {
namespace {

constexpr std::string_view kDigits = "0123456789";

bool is_ascii_digit(char c) { return c >= '0' && c <= '9'; }

// Replaces typographic and full-width characters, and blanks out currency and percent signs.
std::string ascii_number(std::string_view text) {
  constexpr auto kReplacements = std::to_array<std::pair<std::string_view, char>>({{"\u2212", '-'},
                                                                                   {"\u2013", '-'},
                                                                                   {"\u00A0", ' '},
                                                                                   {"\u202F", ' '},
                                                                                   {"\u2009", ' '},
                                                                                   {"\u2019", '\''},
                                                                                   {"$", ' '},
                                                                                   {"\u20AC", ' '},
                                                                                   {"\u00A3", ' '},
                                                                                   {"\u00A5", ' '},
                                                                                   {"%", ' '}});
  std::string ascii;
  while (!text.empty()) {
    const auto* found = std::ranges::find_if(
        kReplacements, [&](const auto& entry) { return text.starts_with(entry.first); });
    if (found != kReplacements.end()) {
      ascii += found->second;
      text.remove_prefix(found->first.size());
    } else if (text.size() >= 3 && text.starts_with("\xEF\xBC")) {  // U+FF00 on follows ASCII
      ascii += static_cast<char>(' ' + static_cast<unsigned char>(text[2]) % 64);
      text.remove_prefix(3);
    } else {
      ascii += text[0];
      text.remove_prefix(1);
    }
  }
  return trim(ascii);
}

// Returns the sign: 1 or -1.
double remove_sign(std::string& text) {
  const bool in_brackets = text.starts_with('(') && text.ends_with(')');
  const bool leading = text.starts_with('-') || text.starts_with('+');
  const bool trailing = !leading && text.ends_with('-');
  const bool negative = in_brackets || trailing || text.starts_with('-');
  if (in_brackets || trailing) {
    text.pop_back();
  }
  text = trim(std::string_view(text).substr(in_brackets || leading ? 1 : 0));
  return negative ? -1 : 1;
}

// Only where they stand between groups of three digits.
void remove_thousands_separators(std::string& text, char decimal) {
  std::size_t at = text.find_first_not_of(kDigits);
  if (at < 1 || at > 3 || text[0] == '0' || text[at] == decimal ||
      std::string_view(".,' ").find(text[at]) == std::string_view::npos) {
    return;
  }
  const char mark = text[at];
  while (at < text.size() && text[at] == mark &&
         std::min(text.find_first_not_of(kDigits, at + 1), text.size()) == at + 4) {
    text.erase(at, 1);
    at += 3;
  }
}

}  // namespace

std::optional<double> parse_number(std::string_view text) {
  if (text.starts_with('+') && !text.starts_with("+-")) {
    text.remove_prefix(1);
  }
  double value = 0;
  const auto [end, failure] = std::from_chars(text.begin(), text.end(), value);
  return failure == std::errc() && end == text.end() ? std::optional(value) : std::nullopt;
}

std::optional<double> parse_number(std::string_view text, char decimal) {
  if (decimal == '.' || text.find('.') == std::string_view::npos) {
    if (const std::optional<double> plain = parse_number(text)) {
      return plain;
    }
  }
  constexpr std::size_t kMaxBytes = 100;
  if (text.empty() || text.size() > kMaxBytes || (text[0] >= 'A' && text[0] <= 'z')) {
    return std::nullopt;
  }
  std::string digits = ascii_number(text);
  const double sign = remove_sign(digits);
  remove_thousands_separators(digits, decimal);
  if (digits.empty() || (!is_ascii_digit(digits[0]) && digits[0] != decimal) ||
      digits.find(decimal == '.' ? ',' : '.') != std::string::npos) {
    return std::nullopt;
  }
  std::ranges::replace(digits, decimal, '.');
  const std::optional<double> value = parse_number(digits);
  return value ? std::optional(sign * *value) : std::nullopt;
}

std::optional<double> parse_any_number(std::string_view text) {
  const std::optional<double> value = parse_number(text, '.');
  return value ? value : parse_number(text, ',');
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

std::optional<bool> parse_boolean(std::string_view text) {
  return equals_any_case(text, {"true", "false"}) ? std::optional(equals_any_case(text, {"true"}))
                                                  : std::nullopt;
}

std::optional<bool> parse_flag(std::string_view text) {
  const double number = parse_number(text).value_or(-1);
  return number == 0 || number == 1 ? std::optional(number == 1) : parse_boolean(text);
}

bool is_missing(std::string_view text) {
  if (text.empty() || is_ascii_digit(text.back())) {
    return text.empty();
  }
  // NA only in capitals, because Na is sodium.
  return text == "NA" ||
         equals_any_case(text, {"n/a", "nan", "-nan", "null", "?", "<na>", "\\n", "#n/a", "#div/0!",
                                "#name?", "#null!", "#num!", "#ref!", "#value!"});
}

bool is_missing_number(std::string_view text) {
  return is_missing(text) || text == "NaT" ||  // pandas' missing date
         (!is_ascii_digit(text.back()) &&
          equals_any_case(text, {"na", "n.a.", "none", "nil", "missing", "unknown", ".", "..", "-",
                                 "--", "\u2013", "\u2014"}));
}

bool MissingMarkers::matches(std::string_view text, bool among_numbers) const {
  if (given) {
    return text.empty() || std::ranges::any_of(*given, [&](const std::string& marker) {
             const std::optional<double> value = parse_number(marker);
             return marker == text || (value && value == parse_any_number(text));
           });
  }
  return among_numbers ? is_missing_number(text) : is_missing(text);
}

bool equals_any_case(std::string_view text, Names lower_case) {
  return std::ranges::any_of(lower_case, [&](std::string_view name) {
    return std::ranges::equal(
        text, name, [](char a, char b) { return (a >= 'A' && a <= 'Z' ? a - 'A' + 'a' : a) == b; });
  });
}

bool is_one_of(std::string_view text, Names names) {
  return std::ranges::find(names, std::string_view(folded_name(text))) != names.end();
}

bool is_label_name(std::string_view name) {
  return is_one_of(name, {"label", "labels", "labelid", "labelname", "class", "classid",
                          "classlabel", "classname", "target"});
}

bool is_index_name(std::string_view name) {
  return name.empty() || name == "#" || name.starts_with("Unnamed: 0") ||
         is_one_of(name, {"unnamed0", "index", "idx", "row", "rowname", "rownames", "rownumber"});
}

bool is_id_name(std::string_view name) {
  if (is_one_of(name, {"id", "uuid", "identifier", "idnumber", "serialno", "serialnumber",
                       "samplecodenumber"})) {
    return true;
  }
  if (name.size() < 4 || is_label_name(name)) {
    return false;
  }
  const std::string_view end = name.substr(name.size() - 3);
  const bool camel_case = end.ends_with("Id") || (end.ends_with("ID") && end[0] >= 'a');
  return camel_case || equals_any_case(end, {"_id", " id", ".id", "-id"}) ||
         equals_any_case(name.substr(0, 3), {"id_", "id "});
}

}  // namespace millrace::table
