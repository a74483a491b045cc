// Tells the names by which a host can reach only itself.
#pragma once

#include <arpa/inet.h>

#include <string>

namespace millrace {

// For "localhost" and numeric addresses. Other names do not count even if they resolve to loopback
// here, as a host's own name often does.
inline bool is_loopback(const std::string& host) {
  in_addr numeric{};
  return host == "localhost" || host == "::1" ||
         (host.starts_with("127.") && ::inet_pton(AF_INET, host.c_str(), &numeric) == 1);
}

}  // namespace millrace
