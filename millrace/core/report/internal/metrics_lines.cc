#include "millrace/core/report/internal/metrics_lines.h"

#include <fmt/format.h>

#include <algorithm>
#include <cerrno>
#include <cstdint>
#include <fstream>
#include <limits>
#include <system_error>

#include "millrace/base/error.h"

namespace millrace::internal {

void for_each_metrics_line(const std::string& path, std::string_view remedy,
                           const std::function<void(std::string_view line, bool torn)>& visit) {
  std::ifstream file(path, std::ios::binary);
  std::string line;
  for (int64_t number = 1; std::getline(file, line); ++number) {
    try {
      if (!line.empty()) {
        visit(line, file.eof());
      }
    } catch (const Error& error) {
      Error placed(ErrorCode::kBadFile, fmt::format("{}; {}", error.message(), remedy));
      placed.in_file(path,
                     static_cast<int>(std::min<int64_t>(number, std::numeric_limits<int>::max())));
      throw placed.at_key(error.key().value_or(""));
    }
  }
  if (!file.eof()) {
    throw Error(ErrorCode::kBadFile, fmt::format("cannot read: {}; check the file's permissions",
                                                 std::generic_category().message(errno)))
        .in_file(path);
  }
}

}  // namespace millrace::internal
