#include "tests/fuzz/target.h"

#include <filesystem>
#include <set>

#include "millrace/base/error.h"
#include "millrace/base/file.h"

namespace millrace::testing {

std::vector<FuzzTarget> fuzz_targets() {
  const std::vector<std::vector<FuzzTarget>> groups = {
      artifact_targets(), file_targets(),   schedule_targets(),
      table_targets(),    tensor_targets(), wire_targets(),
#define FUZZ_TARGETS(function) function(),
#include "millrace/methods/registered.def"
#undef FUZZ_TARGETS
  };
  std::vector<FuzzTarget> all;
  for (const std::vector<FuzzTarget>& group : groups) {
    all.insert(all.end(), group.begin(), group.end());
  }
  return all;
}

bool accepts(const FuzzTarget& target, const std::string& input) {
  try {
    target.parse(input);
    return true;
  } catch (const Error& error) {
    if (error.code() == ErrorCode::kInternal || error.code() == ErrorCode::kOutOfMemory) {
      throw;
    }
    return false;
  }
}

std::vector<std::string> files_below(const std::string& folder, const std::string& suffix) {
  std::set<std::string> paths;
  for (const auto& entry : std::filesystem::recursive_directory_iterator(folder)) {
    if (entry.is_regular_file() && entry.path().string().ends_with(suffix)) {
      paths.insert(entry.path().string());
    }
  }
  std::vector<std::string> contents;
  for (const std::string& path : paths) {
    contents.push_back(read_file(path));
  }
  return contents;
}

std::vector<std::string> saved_inputs(const FuzzTarget& target) {
  const std::string folder = "tests/fuzz/inputs/" + target.name;
  return std::filesystem::exists(folder) ? files_below(folder) : std::vector<std::string>();
}

}  // namespace millrace::testing
