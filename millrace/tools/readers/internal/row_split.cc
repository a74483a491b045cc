#include "millrace/tools/readers/internal/row_split.h"

#include <algorithm>
#include <cmath>
#include <set>
#include <string>

#include "millrace/base/random.h"
#include "millrace/base/text.h"

namespace millrace::internal {

std::vector<LabeledFile> parse_version_1_labels(std::string_view bytes,
                                                const LabelTableOptions& options) {
  if (bytes.find('\0') != std::string_view::npos) {
    return {};
  }
  std::vector<LabeledFile> rows;
  std::set<std::string> seen;
  for (const std::string& untrimmed : split(bytes, '\n')) {
    const std::string line = trim(untrimmed);
    if (line.empty() || (rows.empty() && line == "file,label")) {
      continue;
    }
    const std::size_t comma = line.rfind(',');
    const std::string file = trim(line.substr(0, comma));
    const std::string label = comma == std::string::npos ? "" : trim(line.substr(comma + 1));
    if (label.empty() || !options.is_file(file) || !seen.insert(file).second) {
      return {};
    }
    rows.push_back({file, file, label});
  }
  return rows;
}

std::vector<bool> test_rows(int64_t rows, double share, uint64_t seed) {
  const int64_t wanted = std::llround(share * static_cast<double>(rows));
  std::vector<int64_t> chosen = permutation(RandomKey(seed).with("image-folder"), rows);
  chosen.resize(static_cast<std::size_t>(std::clamp<int64_t>(wanted, 1, rows - 1)));
  std::vector<bool> is_test(static_cast<std::size_t>(rows));
  for (const int64_t row : chosen) {
    is_test[static_cast<std::size_t>(row)] = true;
  }
  return is_test;
}

}  // namespace millrace::internal
