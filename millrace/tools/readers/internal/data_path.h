// Paths of data files.
#pragma once

#include <filesystem>
#include <string>
#include <system_error>

namespace millrace::internal {

// Errors then show where a file was looked for, and files that are opened during training do not
// depend on the working directory.
inline std::string absolute_data_path(const std::string& path) {
  std::error_code failure;
  const std::filesystem::path absolute = std::filesystem::absolute(path, failure);
  return failure ? path : absolute.string();
}

}  // namespace millrace::internal
