#include "millrace/tools/table/internal/separator.h"

#include <algorithm>
#include <map>
#include <tuple>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/tools/table/cells.h"

namespace millrace::table::internal {
namespace {

// Up to 200 lines, with each quoted text replaced by a digit or a letter. Comments count only if
// they are all, as when the first column holds values such as #ff0000.
std::vector<std::string> sample_lines(std::string_view text) {
  std::vector<std::string> lines;
  std::vector<std::string> comments;
  std::string line;
  for (std::size_t at = 0; at <= text.size() && lines.size() < 200; ++at) {
    if (at == text.size() || text[at] == '\n') {
      if (!trim(line).empty()) {
        (is_comment(line) ? comments : lines).push_back(line);
      }
      line.clear();
    } else if (text[at] == '"' && !is_comment(line) &&
               (line.empty() ||
                std::string_view(",;\t| \"").find(text[at - 1]) != std::string::npos)) {
      const std::size_t close = text.find('"', at + 1);
      line += parse_any_number(text.substr(at + 1, close - at - 1)) ? '1' : 'q';
      at = close == std::string_view::npos ? at : close;

    } else {
      line += text[at];
    }
  }
  return lines.empty() ? comments : lines;
}

// How well a separator divides the lines.
struct SeparatorFit {
  char separator = ',';
  std::size_t divided = 0;             // lines
  std::size_t regular = 0;             // divided lines with the most frequent number of fields
  std::size_t numbers = 0;             // fields
  std::size_t starts_with_number = 0;  // lines
  std::size_t starts_with_two_numbers = 0;
};

SeparatorFit try_separator(const std::vector<std::string>& lines, char separator) {
  SeparatorFit fit{separator};
  std::map<std::size_t, std::size_t> widths;
  const auto is_number = [](const std::string& field) {
    return parse_any_number(trim(field)).has_value();
  };
  for (std::string line : lines) {
    if (separator == ' ') {
      std::ranges::replace(line, '\t', ' ');
    }
    std::vector<std::string> fields = split(line, separator);
    if (separator == ' ') {
      std::erase(fields, "");
    }
    if (fields.size() < 2 || fields[0].ends_with(',')) {  // the latter: blanks after commas
      continue;
    }
    ++fit.divided;
    fit.regular = std::max(fit.regular, ++widths[fields.size()]);
    fit.numbers += static_cast<std::size_t>(std::ranges::count_if(fields, is_number));
    if (is_number(fields[0])) {
      ++fit.starts_with_number;
      fit.starts_with_two_numbers += is_number(fields[1]) ? 1 : 0;
    }
  }
  return fit;
}

}  // namespace

bool is_comment(std::string_view line) {
  line.remove_prefix(std::min(line.find_first_not_of(" \t"), line.size()));
  return line.starts_with('%') ||
         (line.starts_with('#') && !is_missing(line.substr(0, line.find_first_of(",;\t| "))));
}

std::optional<char> declared_separator(std::string_view text) {
  text.remove_prefix(text.starts_with('"') ? 1 : 0);
  const bool declares = text.starts_with("sep=") || text.starts_with("SEP=");
  if (declares && text.size() > 4 &&
      std::string_view(",;\t|: ").find(text[4]) != std::string::npos) {
    return text[4];
  }
  return std::nullopt;
}

std::optional<char> detect_separator(std::string_view text) {
  if (const std::optional<char> declared = declared_separator(text)) {
    return declared;
  }
  const std::vector<std::string> lines = sample_lines(text);
  SeparatorFit best;
  for (const char separator : {';', '\t', '|', ','}) {  // a comma may be a decimal comma
    const SeparatorFit fit = try_separator(lines, separator);
    if (4 * fit.divided >= lines.size() &&
        std::tie(fit.regular, fit.numbers) > std::tie(best.regular, best.numbers)) {
      best = fit;
    }
  }
  // Names have spaces too, so these need more evidence.
  const SeparatorFit spaces = try_separator(lines, ' ');
  const auto is_most = [&](std::size_t count) { return 2 * count > lines.size(); };
  if (best.divided == 0) {
    const bool separates = is_most(spaces.starts_with_number) || spaces.regular == lines.size() ||
                           (is_most(spaces.regular) && is_most(spaces.numbers));
    return separates && !lines.empty() ? std::optional(' ') : std::nullopt;
  }
  const bool beats_best = spaces.regular > best.regular || best.numbers == 0 ||
                          (best.separator == ',' && spaces.regular == best.regular);
  return is_most(spaces.starts_with_two_numbers) && beats_best ? ' ' : best.separator;
}

std::string separators_by_frequency(std::string_view text) {
  if (const std::optional<char> declared = declared_separator(text)) {
    return {*declared};
  }
  std::string separators = ",;\t|";
  std::map<char, int> lines;
  for (const std::string& line : split(text.substr(0, std::size_t{1} << 16), '\n')) {
    for (const char separator : separators) {
      lines[separator] += line.find(separator) != std::string::npos ? 1 : 0;
    }
  }
  std::erase_if(separators, [&](char separator) { return lines[separator] == 0; });
  std::ranges::stable_sort(separators, [&](char a, char b) { return lines[a] > lines[b]; });
  return separators.empty() ? "," : separators;
}

}  // namespace millrace::table::internal
