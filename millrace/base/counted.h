// A number with its noun, for messages.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>

#include "millrace/base/text.h"

namespace millrace {

// "1 step", "1,024 steps", "2 processes", "2 microbatches"
inline std::string counted(int64_t count, std::string_view noun) {
  const char* plural = noun.ends_with('s') || noun.ends_with("tch") ? "es" : "s";
  return format_count(count).append(" ").append(noun).append(count == 1 ? "" : plural);
}

}  // namespace millrace
