// Whether sweeps run all their cases, as under `./check --full`.
#pragma once

#include <cstdlib>
#include <string>

namespace millrace {

inline bool is_full_check() {
  const char* full = std::getenv("MILLRACE_FULL");
  return full != nullptr && std::string(full) == "1";
}

}  // namespace millrace
