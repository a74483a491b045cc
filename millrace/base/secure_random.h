// Random numbers from the operating system, for secrets and nonces.
#pragma once

#include <cstddef>
#include <string>

namespace millrace {

inline constexpr std::size_t kRandomTokenLength = 64;

// 256 bits as hexadecimal digits. Throws Error(kInternal) if the system supplies none.
std::string random_token();

}  // namespace millrace
