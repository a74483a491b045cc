#pragma once

#include <cstdint>

namespace millrace {

// Work on a flat buffer of a device takes so many elements at a time, which bounds its temporaries.
inline constexpr int64_t kDeviceWindowElements = 4 << 20;

}  // namespace millrace
