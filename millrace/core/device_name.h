// The devices that [train] device can name.
#pragma once

#include <string_view>

namespace millrace {

// "cpu", "cuda", or "cuda:N" with N from 0 to 99. Only libtorch knows whether there is one.
// "privateuseone" is its name for a device that the program has registered, such as a mock.
inline bool is_device_name(std::string_view device) {
  constexpr std::string_view kNumbered = "cuda:";
  const bool numbered =
      device.starts_with(kNumbered) && device.size() > kNumbered.size() &&
      device.size() <= kNumbered.size() + (device[kNumbered.size()] == '0' ? 1 : 2) &&
      device.find_first_not_of("0123456789", kNumbered.size()) == std::string_view::npos;
  return device == "cpu" || device == "cuda" || numbered || device == "privateuseone";
}

}  // namespace millrace
