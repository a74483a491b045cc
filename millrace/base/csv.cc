#include "millrace/base/csv.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <map>
#include <utility>

#include "millrace/base/internal/parse.h"
#include "millrace/base/text.h"

namespace millrace {
namespace {

// With the no-break space, the zero-width space and the ideographic space.
constexpr std::array<std::string_view, 6> kSpaces = {" ",        "\t",           "\n",
                                                     "\xC2\xA0", "\xE2\x80\x8B", "\xE3\x80\x80"};

std::string without_spaces(std::string_view text) {
  for (std::size_t before = 0; before != text.size();) {
    before = text.size();
    for (const std::string_view space : kSpaces) {
      text.remove_prefix(text.starts_with(space) ? space.size() : 0);
      text.remove_suffix(text.ends_with(space) ? space.size() : 0);
    }
  }
  return std::string(text);
}

// The X of Excel's first line `sep=X`, which may be in quotes.
std::optional<char> declared_separator(std::string_view text) {
  text.remove_prefix(text.starts_with('"') ? 1 : 0);
  const bool declares = text.starts_with("sep=") || text.starts_with("SEP=");
  if (declares && text.size() > 4 &&
      std::string_view(",;\t|: ").find(text[4]) != std::string::npos) {
    return text[4];
  }
  return std::nullopt;
}

}  // namespace

std::string csv_separators(std::string_view text) {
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

CsvReader::CsvReader(std::string_view text, char separator, std::string file)
    : rest_(text), separator_(separator), file_(std::move(file)) {
  if (declared_separator(text)) {
    rest_.remove_prefix(std::min(text.find('\n'), text.size()));
  }
}

std::optional<CsvRow> CsvReader::next() {
  while (!rest_.empty()) {
    CsvRow row{line_, {field()}};
    while (rest_.starts_with(separator_)) {
      if (row.fields.size() == kMaxColumns) {
        throw internal::bad_file(
            file_, row.line,
            fmt::format("the row has more than {} columns; remove those that are not needed",
                        format_count(kMaxColumns)));
      }
      rest_.remove_prefix(1);
      row.fields.push_back(field());
    }
    if (!rest_.empty()) {
      rest_.remove_prefix(1);
      ++line_;
    }
    if (!std::ranges::all_of(row.fields, [](const std::string& cell) { return cell.empty(); })) {
      return row;
    }
  }
  return std::nullopt;
}

std::string CsvReader::field() {
  skip_spaces();
  if (rest_.starts_with('"')) {
    if (const std::optional<std::string> value = quoted_field()) {
      return without_spaces(*value);
    }
  }
  const std::string_view start = rest_;
  while (!at_field_end()) {
    rest_.remove_prefix(1);
  }
  return without_spaces(start.substr(0, start.size() - rest_.size()));
}

// Nothing, with the position unchanged, if the quotes enclose only a part of the field.
std::optional<std::string> CsvReader::quoted_field() {
  const auto unclosed = [this] {
    return internal::bad_file(file_, line_,
                              "a quote is opened and not closed; close it, and write a quote "
                              "inside a quoted field as two quotes");
  };
  const std::string_view start = rest_;
  std::string value;
  while (true) {
    const std::size_t quote = rest_.find('"', 1);
    if (quote == std::string_view::npos) {
      throw unclosed();
    }
    value += rest_.substr(1, quote - 1);
    rest_.remove_prefix(quote + 1);
    if (!rest_.starts_with('"')) {
      break;
    }
    value += '"';
  }
  skip_spaces();
  const auto line_breaks = static_cast<int>(std::ranges::count(value, '\n'));
  if (at_field_end()) {
    line_ += line_breaks;
    return value;
  }
  if (line_breaks > 0) {
    throw unclosed();
  }
  rest_ = start;
  return std::nullopt;
}

void CsvReader::skip_spaces() {
  while (!at_field_end() && (rest_[0] == ' ' || rest_[0] == '\t')) {
    rest_.remove_prefix(1);
  }
}

bool CsvReader::at_field_end() const {
  return rest_.empty() || rest_[0] == separator_ || rest_[0] == '\n';
}

}  // namespace millrace
