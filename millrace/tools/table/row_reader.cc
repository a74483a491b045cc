#include "millrace/tools/table/row_reader.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <utility>

#include "millrace/base/file_format.h"
#include "millrace/base/text.h"
#include "millrace/tools/table/internal/separator.h"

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

LineReader open_table(const Source& source, const TextEncoding& encoding) {
  LineReader lines(source.path, source.bytes, encoding);
  const FileFormat* format = binary_format(lines.first_bytes(kSignatureBytes));
  if (format == nullptr && !starts_json_lines(lines.peek())) {
    format = structured_text_format(lines.peek());
  }
  if (format != nullptr) {
    throw Error(ErrorCode::kBadFile,
                wrong_format_message(*format, WantedFormat::kTable, source.path))
        .in_file(source.path);
  }
  return lines;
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
    : lines_(open_table(source, options.encoding)), skip_comments_(options.skip_comments) {
  if (starts_json_lines(lines_.peek())) {
    json_.emplace(LineReader(source.path, source.bytes, options.encoding), kMaxColumns);
    return;
  }
  separator_ = options.separator ? options.separator : internal::detect_separator(lines_.peek());
  if (internal::declared_separator(lines_.peek())) {
    lines_.next();
  }
}

bool RowReader::next_record(Row& row) {
  if (!std::exchange(has_rows_, true)) {
    row = {1, json_->names()};
    return true;
  }
  while (const std::optional<std::string_view> line = lines_.next()) {
    if (is_json_lines_remark(*line)) {
      continue;
    }
    row.line = lines_.line();
    json_->split(*line, lines_, row.fields);
    for (std::string& field : row.fields) {
      field = std::string(without_spaces(field));
    }
    if (row.used_width() > 0 || row.fields.size() == 1) {
      return true;
    }
    empty_.add(row.line);
  }
  return false;
}

bool RowReader::next(Row& row) {
  if (json_) {
    return next_record(row);
  }
  while (const std::optional<std::string_view> line = lines_.next()) {
    if (skip_comments_ && internal::is_comment(*line)) {
      const bool is_like_row = line->find_first_not_of("#% \t") == 1 &&
                               line->find(separator_.value_or(',')) != std::string_view::npos;
      if (has_rows_ && is_like_row) {
        comments_like_rows_.add(lines_.line());
      } else if (has_rows_ || is_like_row) {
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
      last_width_ = row.fields.size();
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
    num_fields_ = ++count;
    if (!rest_.starts_with('"') || is_lone_quote() || !read_quoted(field)) {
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

// Most programs write tab-separated text without quoting, so a field may start with a quote that
// nothing closes. It does if this line and the next are whole rows as they stand.
bool RowReader::is_lone_quote() {
  const auto tabs_in = [](std::string_view text) {
    return static_cast<std::size_t>(std::ranges::count(text, '\t'));
  };
  const auto is_closed = [](std::string_view text) {
    return std::ranges::count(text, '"') % 2 == 0;
  };
  if (separator_ != '\t' || is_closed(rest_.substr(0, rest_.find('\t'))) || is_closed(rest_) ||
      num_fields_ + tabs_in(rest_) != last_width_) {
    return false;
  }
  held_ = std::string(rest_);
  rest_ = held_;
  std::string_view next = lines_.peek();
  next.remove_prefix(std::min(next.find_first_not_of('\n'), next.size()));
  return next.empty() || tabs_in(next.substr(0, next.find('\n'))) + 1 == last_width_;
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

std::string candidate_separators(const Source& source, const TextEncoding& encoding) {
  return internal::separators_by_frequency(open_table(source, encoding).peek());
}

}  // namespace millrace::table
