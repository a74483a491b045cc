// This machine's name, by which processes of one host know each other; "localhost" where it has
// none. From any thread.
#pragma once

#include <unistd.h>

#include <array>
#include <string>

namespace millrace {

inline std::string own_host_name() {
  std::array<char, 256> name{};
  return ::gethostname(name.data(), name.size() - 1) == 0 ? name.data() : "localhost";
}

}  // namespace millrace
