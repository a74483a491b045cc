// Schedules for a chain of stages whose ranks the plan gives. A rank may hold any of the stages,
// such as the first and the last.
//
// Where consecutive stages share a rank, the order is breadth-first: every stage runs all
// microbatches before the next begins, so that its weights are needed once in each direction. The
// ranks then mostly take turns.
#pragma once

namespace millrace {

inline constexpr const char* kPlacedOneFOneB = "1f1b-placed";
inline constexpr const char* kPlacedGpipe = "gpipe-placed";

}  // namespace millrace
