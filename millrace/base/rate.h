// A rate, such as samples per second, for messages.
#pragma once

#include <fmt/format.h>

#include <string>

namespace millrace {

// "12346", "12.3", "0.0123": three significant digits or more, so that only 0 is shown as 0.
inline std::string format_rate(double rate) {
  return rate >= 100 ? fmt::format("{:.0f}", rate) : fmt::format("{:.3g}", rate);
}

}  // namespace millrace
