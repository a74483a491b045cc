#include "millrace/tools/table/label_spellings.h"

#include <algorithm>
#include <cctype>

#include "millrace/tools/table/cells.h"

namespace millrace::table {
namespace {

constexpr unsigned kUpperCaseStyle = 1;
constexpr unsigned kLowerCaseStyle = 2;
constexpr unsigned kCapitalizedStyle = 4;
constexpr unsigned kSymbolStyle = 8;
constexpr unsigned kOtherStyle = 16;

unsigned spelling_style(std::string_view text) {
  const auto is_upper = [](char c) { return c >= 'A' && c <= 'Z'; };
  const auto is_lower = [](char c) { return c >= 'a' && c <= 'z'; };
  if (text.size() == 1 && std::ispunct(static_cast<unsigned char>(text[0])) != 0) {
    return kSymbolStyle;
  }
  // NumPy writes nan, and R writes NA among TRUE and FALSE.
  if (text.size() < 2 || text == "nan" || text == "TRUE" || text == "FALSE") {
    return kOtherStyle;
  }
  if (std::ranges::all_of(text, is_upper)) {
    return kUpperCaseStyle;
  }
  if (std::ranges::all_of(text, is_lower)) {
    return kLowerCaseStyle;
  }
  return is_upper(text[0]) && std::ranges::all_of(text.substr(1), is_lower) ? kCapitalizedStyle
                                                                            : kOtherStyle;
}

}  // namespace

void LabelSpellings::add(std::string_view label) {
  if (!is_missing(label)) {
    name_styles_ |= spelling_style(label) & ~kOtherStyle;
    return;
  }
  marker_styles_ |= spelling_style(label);
}

bool LabelSpellings::markers_look_like_classes() const {
  return marker_styles_ != 0 && (marker_styles_ & ~name_styles_) == 0;
}

}  // namespace millrace::table
