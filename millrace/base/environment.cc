#include "millrace/base/environment.h"

#include <cstdlib>
#include <fstream>
#include <string_view>
#include <utility>

#include "millrace/base/text.h"

namespace millrace {

std::string default_cache_dir() {
  for (const auto& [variable, suffix] : {std::pair("MILLRACE_CACHE", ""),
                                         {"XDG_CACHE_HOME", "/millrace"},
                                         {"HOME", "/.cache/millrace"}}) {
    if (const char* value = std::getenv(variable); value != nullptr && *value != '\0') {
      return std::string(value) + suffix;
    }
  }
  return "";
}

std::string processor_name() {
  std::ifstream cpuinfo("/proc/cpuinfo");
  for (std::string line; std::getline(cpuinfo, line);) {
    if (line.starts_with("model name")) {
      return trim(line.substr(line.find(':') + 1));
    }
  }
  return "unknown processor";
}

bool uses_fixed_costs() {
  const char* value = std::getenv("MILLRACE_TEST_FIXED_COSTS");
  return value != nullptr && std::string_view(value) == "1";
}

}  // namespace millrace
