#include "millrace/tools/table/internal/json_lines.h"

#include <fmt/format.h>

#include <algorithm>
#include <iterator>
#include <list>
#include <set>
#include <utility>

#include "millrace/base/document.h"
#include "millrace/base/file_format.h"
#include "millrace/base/text.h"
#include "millrace/tools/table/cells.h"

namespace millrace::table::internal {
namespace {

// Python's json module writes NaN and Infinity, and IDs may not fit 64 bits. JSON parsers reject
// them, so this puts every number in quotes, which also keeps its digits as they are.
std::string with_quoted_numbers(std::string_view line) {
  std::string quoted;
  for (std::size_t at = 0; at < line.size();) {
    std::size_t end = at + 1;
    if (line[at] == '"') {
      while (end < line.size() && line[end] != '"') {
        end += line[end] == '\\' ? 2 : 1;
      }
      quoted += line.substr(at, ++end - at);
    } else if (std::string_view("-0123456789NI").find(line[at]) != std::string_view::npos) {
      end = std::min(line.find_first_of(",]}: \t\"\\", at), line.size());
      const std::string_view word = line.substr(at, end - at);
      quoted += parse_number(word) ? fmt::format("\"{}\"", word) : std::string(word);
    } else {
      quoted += line[at];
    }
    at = end;
  }
  return quoted;
}

Value parse_record(std::string_view line, const LineReader& lines) {
  try {
    return parse_json(with_quoted_numbers(line), lines.path()).root;
  } catch (const Error& error) {
    throw lines.error(error.message() + "; JSON Lines has one whole object in each line");
  }
}

}  // namespace

JsonColumns::JsonColumns(LineReader lines, std::size_t max_columns) {
  std::list<std::string> names;
  std::unordered_map<std::string, std::list<std::string>::iterator> places;
  std::set<std::string> nested;
  while (const std::optional<std::string_view> line = lines.next()) {
    if (is_json_lines_remark(*line)) {
      continue;
    }
    auto next = names.begin();
    const Value record = parse_record(*line, lines);
    for (const auto& [key, value] : record.object) {
      const auto [place, is_new] = places.try_emplace(key);
      if (is_new) {
        place->second = names.insert(next, key);
      }
      next = std::next(place->second);
      if (value.kind == Value::Kind::kArray || value.kind == Value::Kind::kObject) {
        nested.insert(key);
      }
    }
    if (names.size() > max_columns) {
      throw lines.error(fmt::format("the lines have more than {} different keys",
                                    format_count(static_cast<int64_t>(max_columns))));
    }
  }
  names_.assign(names.begin(), names.end());
  nested_.assign(nested.begin(), nested.end());
  for (const std::string& name : names_) {
    positions_.emplace(name, positions_.size());
  }
}

void JsonColumns::split(std::string_view line, const LineReader& lines,
                        std::vector<std::string>& cells) const {
  cells.assign(names_.size(), "");
  Value record = parse_record(line, lines);
  for (auto& [key, value] : record.object) {
    const auto position = positions_.find(key);
    if (position == positions_.end()) {
      throw lines.error("the file changed while it was read; try again");
    }
    if (value.kind == Value::Kind::kString) {
      cells[position->second] = std::move(value.string);
    } else if (value.kind != Value::Kind::kNull) {
      cells[position->second] = to_json(value, -1);
    }
  }
}

}  // namespace millrace::table::internal
