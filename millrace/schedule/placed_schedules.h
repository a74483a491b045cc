// Schedules for a chain of stages whose ranks the plan gives. A rank may hold any of the stages,
// such as the first and the last.
#pragma once

namespace millrace {

inline constexpr const char* kPlacedOneFOneB = "1f1b-placed";
inline constexpr const char* kPlacedGpipe = "gpipe-placed";

}  // namespace millrace
