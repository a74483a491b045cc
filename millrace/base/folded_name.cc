#include "millrace/base/folded_name.h"

namespace millrace {

std::string folded_name(std::string_view name) {
  // The base letters of U+00C0 to U+00DF, and of their lower case 32 places on.
  constexpr std::string_view kBaseLetters = "aaaaaaaceeeeiiiidnoooooxouuuuyts";
  const auto byte = [&](std::size_t i) -> unsigned {
    return i < name.size() ? static_cast<unsigned char>(name[i]) : 0;
  };
  const auto is_digit = [&](std::size_t i) { return byte(i) - '0' < 10; };
  const bool is_tag = name.starts_with('<') && name.ends_with('>');
  std::string folded;
  for (std::size_t i = 0; i < name.size(); ++i) {
    const unsigned first = byte(i);
    const unsigned second = byte(i + 1);
    const bool combining = first == 0xCC || (first == 0xCD && second < 0xB0);
    const bool sign = first == '-' && (i == 0 || i + 1 == name.size());
    const bool in_number = i > 0 && is_digit(i - 1) && is_digit(i + 1);
    const bool compares =
        !is_tag && (first == '<' || first == '>' ||
                    (first == '=' && (folded.ends_with('<') || folded.ends_with('>'))));
    if (first == 0xC3) {
      folded += kBaseLetters[second % kBaseLetters.size()];
      ++i;
    } else if (combining || (first == 0xC2 && second == 0xA0)) {
      ++i;
    } else if (first == 0xE2 && second == 0x80) {  // typographic spaces, dashes and quotes
      i += 2;
    } else if (first == 0xEF && (second == 0xBC || second == 0xBD)) {
      // Full-width forms, U+FF00 on, follow the order of ASCII.
      const unsigned narrow = ' ' + (second - 0xBC) * 64 + byte(i + 2) % 64;
      folded += narrow <= '~' ? folded_name(std::string(1, static_cast<char>(narrow)))
                              : std::string(name.substr(i, 3));
      i += 2;
    } else if ((first | 0x20U) - 'a' < 26) {
      folded += static_cast<char>(first | 0x20U);
    } else if (first >= 0x80 || is_digit(i) || first == '+' || sign || in_number || compares) {
      folded += name[i];
    }
  }
  return folded;
}

}  // namespace millrace
