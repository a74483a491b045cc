// Parts of the reader's notes and errors.
#pragma once

#include <fmt/format.h>

#include <cstddef>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/base/text.h"

namespace millrace::table {

// "`age`", or "column 3" if it has no name.
inline std::string column_title(const std::string& name, std::size_t position) {
  return name.empty() ? fmt::format("column {}", position + 1) : in_quotes(name);
}

// "a, b, c and 27 more"
inline std::string short_list(const std::vector<std::string>& items) {
  constexpr std::size_t kMaxBytes = 64;
  std::string text;
  for (std::size_t i = 0; i < items.size(); ++i) {
    if (i > 0 && i + 1 < items.size() && text.size() + items[i].size() > kMaxBytes) {
      return fmt::format("{} and {} more", text, items.size() - i);
    }
    text.append(i > 0 ? ", " : "").append(items[i]);
  }
  return text;
}

// For a label such as NA. `column` is a column_title(), and `key` lists the missing labels.
inline std::string ambiguous_label_message(const std::string& label, std::string_view column,
                                           std::string_view key) {
  return fmt::format(
      R"({} in {} may be a class or a missing label; set {} to [] if it is a class, or to ["{}"])",
      in_quotes(label), column, key, label);
}

// "iris.csv:3: text", or without the line if that is 0.
inline std::string note_at(std::string_view path, int line, std::string_view text) {
  path.remove_prefix(path.rfind('/') + 1);
  return line > 0 ? fmt::format("{}:{}: {}", path, line, text) : fmt::format("{}: {}", path, text);
}

inline std::string warning_at(std::string_view path, int line, std::string_view text) {
  return "warning: " + note_at(path, line, text);
}

}  // namespace millrace::table
