#include "millrace/base/secure_random.h"

#include <fmt/format.h>
#include <unistd.h>

#include <array>
#include <cstdint>

#include "millrace/base/error.h"

namespace millrace {

std::string random_token() {
  std::array<uint64_t, 4> words{};
  if (::getentropy(words.data(), sizeof(words)) != 0) {
    throw Error(ErrorCode::kInternal, "the system supplies no random numbers: getentropy failed");
  }
  return fmt::format("{:016x}{:016x}{:016x}{:016x}", words[0], words[1], words[2], words[3]);
}

}  // namespace millrace
