// JSON Lines as a table: each line is an object, and each key a column.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "millrace/base/line_reader.h"

namespace millrace::table::internal {

// Errors are Error(kBadFile) with file and line.
class JsonColumns {
 public:
  // Reads all of `lines`, because any of them may have a new key. Such a key follows the one before
  // it in its line.
  JsonColumns(LineReader lines, std::size_t max_columns);

  const std::vector<std::string>& names() const { return names_; }
  // Those that hold a list or an object somewhere. Their cells are its JSON text.
  const std::vector<std::string>& nested() const { return nested_; }

  // One cell per name for `line`, which `lines` has just returned. A cell is empty for an absent
  // key and for null.
  void split(std::string_view line, const LineReader& lines, std::vector<std::string>& cells) const;

 private:
  std::vector<std::string> names_;
  std::vector<std::string> nested_;
  std::unordered_map<std::string, std::size_t> positions_;
};

}  // namespace millrace::table::internal
