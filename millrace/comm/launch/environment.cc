#include "millrace/comm/launch/environment.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <string_view>

#include "millrace/base/cache_folder.h"
#include "millrace/base/error.h"
#include "millrace/base/port_range.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/mpirun.h"
#include "millrace/comm/launch/threads.h"

namespace millrace {
namespace {

// `variables`, and those of our environment that have other names and pass the filter.
std::vector<std::string> with_inherited(const std::vector<std::string>& variables,
                                        bool (*is_inherited)(std::string_view name)) {
  std::vector<std::string> all = variables;
  for (char** entry = environ; *entry != nullptr; ++entry) {
    const std::string_view name = variable_name(*entry);
    const auto replaces = [name](const std::string& other) { return variable_name(other) == name; };
    if (is_inherited(name) && std::none_of(variables.begin(), variables.end(), replaces)) {
      all.emplace_back(*entry);
    }
  }
  return all;
}

}  // namespace

std::string_view variable_name(std::string_view variable) {
  return variable.substr(0, variable.find('='));
}

std::vector<std::string> environment_with(const std::vector<std::string>& variables) {
  return with_inherited(variables, [](std::string_view name) {
    return name != kBoardVariable && name != kBoardPathVariable;
  });
}

std::vector<std::string> forwarded_variables(const std::vector<std::string>& chosen) {
  return with_inherited(chosen, [](std::string_view name) {
    return name.starts_with("GLOO_") || name.starts_with("NCCL_") ||
           name.starts_with("TORCH_NCCL_") || is_thread_variable(name) ||
           name == kJoinTimeoutVariable || name == kPortsVariable || name == kCacheLimitVariable ||
           (name.starts_with("MILLRACE_") && name.ends_with("_PASSES"));
  });
}

void erase_variable_values(int argc, char** argv) {
  constexpr std::string_view kJoined = "--env=";
  for (int i = 1; i < argc; ++i) {
    const std::string_view argument = argv[i];
    const bool is_joined = argument.starts_with(kJoined);
    if (is_joined || std::string_view(argv[i - 1]) == "--env") {
      const std::size_t end = argument.find('=', is_joined ? kJoined.size() : 0);
      std::fill(argv[i] + std::min(end, argument.size()), argv[i] + argument.size(), '\0');
    }
  }
}

std::string find_in_path(const std::string& program) {
  if (program.find('/') != std::string::npos) {
    return program;
  }
  const char* path = std::getenv("PATH");
  for (std::string_view rest = path == nullptr ? "/usr/bin:/bin" : path; !rest.empty();) {
    const std::string_view folder = rest.substr(0, rest.find(':'));
    rest.remove_prefix(std::min(folder.size() + 1, rest.size()));
    std::string candidate = fmt::format("{}/{}", folder, program);
    if (::access(candidate.c_str(), X_OK) == 0) {
      return candidate;
    }
  }
  throw Error(
      ErrorCode::kUnsupported,
      fmt::format("starting these processes needs {}, which is not in PATH; apt-get install "
                  "{}",
                  program, program == "mpirun" ? "openmpi-bin" : "openssh-client"));
}

}  // namespace millrace
