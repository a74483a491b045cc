#include "millrace/table/row_reader.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>

#include "millrace/base/text.h"
#include "millrace/table/internal/separator.h"

namespace millrace::table {
namespace {

std::string_view without_spaces(std::string_view text) {
  const auto is_visible = [](char c) { return c > ' ' && c <= '~'; };
  if (text.empty() || (is_visible(text.front()) && is_visible(text.back()))) {
    return text;
  }
  // With the no-break space, the zero-width space and the ideographic space.
  constexpr std::array<std::string_view, 6> kSpaces = {" ",      "\t",     "\n",
                                                       "\u00A0", "\u200B", "\u3000"};
  for (std::size_t before = 0; before != text.size();) {
    before = text.size();
    for (const std::string_view space : kSpaces) {
      text.remove_prefix(text.starts_with(space) ? space.size() : 0);
      text.remove_suffix(text.ends_with(space) ? space.size() : 0);
    }
  }
  return text;
}

// Of Markdown, around a pasted table.
bool is_code_fence(const Row& row) {
  return row.fields.size() == 1 && row.fields[0].starts_with("```");
}

}  // namespace

const std::string& Row::cell(std::size_t column) const {
  static const std::string empty;
  return column < fields.size() ? fields[column] : empty;
}

std::size_t Row::used_width() const {
  std::size_t width = fields.size();
  while (width > 0 && fields[width - 1].empty()) {
    --width;
  }
  return width;
}

RowReader::RowReader(const Source& source, const RowOptions& options)
    : lines_(source.path, source.bytes),
      separator_(options.separator ? options.separator : internal::detect_separator(lines_.peek())),
      skip_comments_(options.skip_comments) {
  if (internal::declared_separator(lines_.peek())) {
    lines_.next();
  }
}

bool RowReader::next(Row& row) {
  while (const std::optional<std::string_view> line = lines_.next()) {
    if (skip_comments_ && internal::is_comment(*line)) {
      if (has_rows_ || (line->find_first_not_of("#% \t") == 1 &&
                        line->find(separator_.value_or(',')) != std::string_view::npos)) {
        comments_.add(lines_.line());
      }
      continue;
    }
    const bool is_empty_value = *line == "\"\"";
    rest_ = *line;
    row.line = lines_.line();
    split_line(row);
    if (is_empty_value || (row.used_width() > 0 && !is_code_fence(row))) {
      has_rows_ = true;
      return true;
    }
    if (row.fields.size() > 1) {
      empty_.add(row.line);
    }
  }
  return false;
}

void RowReader::split_line(Row& row) {
  const bool by_spaces = separator_ == ' ';
  std::size_t count = 0;
  for (bool more = true; more;) {
    skip_blanks();
    if (by_spaces && rest_.empty()) {
      break;
    }
    if (count == kMaxColumns) {
      throw lines_.error(
          fmt::format("the row has more than {} columns; remove those that are not needed",
                      format_count(kMaxColumns)));
    }
    std::string& field = count < row.fields.size() ? row.fields[count] : row.fields.emplace_back();
    ++count;
    if (!rest_.starts_with('"') || !read_quoted(field)) {
      std::size_t size = 0;
      while (size < rest_.size() && !is_separator(rest_[size])) {
        ++size;
      }
      field.clear();
      field += without_spaces(rest_.substr(0, size));
      rest_.remove_prefix(size);
    }
    more = !rest_.empty();
    rest_.remove_prefix(more ? 1 : 0);
  }
  row.fields.resize(count);
}

// False, with the position unchanged, if the quotes enclose only a part of the field.
bool RowReader::read_quoted(std::string& field) {
  const int first_line = lines_.line();
  const auto unclosed = [&] {
    return Error(ErrorCode::kBadFile,
                 "a quote is opened and not closed; close it, and write a quote inside a quoted "
                 "field as two quotes")
        .in_file(path(), first_line);
  };
  const std::string_view start = rest_;
  rest_.remove_prefix(1);
  std::string value;
  while (true) {
    const std::size_t quote = rest_.find('"');
    value += rest_.substr(0, quote);
    if (quote == std::string_view::npos) {
      const std::optional<std::string_view> line = lines_.next();
      if (!line || value.size() > LineReader::kMaxLineBytes) {
        throw unclosed();
      }
      value += '\n';
      rest_ = *line;
      continue;
    }
    rest_.remove_prefix(quote + 1);
    if (!rest_.starts_with('"')) {
      break;
    }
    value += '"';
    rest_.remove_prefix(1);
  }
  if (separator_ != ' ') {
    skip_blanks();
  }
  if (rest_.empty() || is_separator(rest_[0])) {
    field = without_spaces(value);
    return true;
  }
  if (lines_.line() != first_line) {
    throw unclosed();
  }
  rest_ = start;
  return false;
}

inline bool RowReader::is_separator(char c) const {
  return c == separator_.value_or(',') || (c == '\t' && separator_ == ' ');
}

inline void RowReader::skip_blanks() {
  while (rest_.starts_with(' ') || (rest_.starts_with('\t') && separator_ != '\t')) {
    rest_.remove_prefix(1);
  }
}

std::string candidate_separators(const Source& source) {
  return internal::separators_by_frequency(LineReader(source.path, source.bytes).peek());
}

}  // namespace millrace::table
