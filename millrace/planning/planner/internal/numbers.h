// Small helpers that several planners share.
#pragma once

#include <cstddef>
#include <limits>

namespace millrace {

// The time of something that cannot run.
inline constexpr double kNever = std::numeric_limits<double>::infinity();

inline std::size_t at(int i) { return static_cast<std::size_t>(i); }

}  // namespace millrace
