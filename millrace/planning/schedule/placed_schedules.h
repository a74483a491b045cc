// Schedules for a chain of stages whose ranks the plan gives. A rank may hold any of the stages,
// such as the first and the last.
//
// Where consecutive stages share a rank, the order is breadth-first: every stage runs all
// microbatches before the next begins, so that its weights are needed once in each direction. The
// ranks then mostly take turns.
#pragma once

#include <string>

namespace millrace {

inline constexpr const char* kPlacedOneFOneB = "1f1b-placed";
inline constexpr const char* kPlacedGpipe = "gpipe-placed";
// These two divide the backward pass, and fill the end of the step with weight gradients.
inline constexpr const char* kPlacedSplitOneFOneB = "1f1b-split-placed";
inline constexpr const char* kPlacedSplitGpipe = "gpipe-split-placed";

inline bool is_placed_schedule(const std::string& name) {
  return name == kPlacedOneFOneB || name == kPlacedGpipe || name == kPlacedSplitOneFOneB ||
         name == kPlacedSplitGpipe;
}

// Returns the placed form of 1f1b or gpipe. Any other name stays as it is.
inline std::string placed_variant(const std::string& name) {
  return is_placed_schedule(name + "-placed") ? name + "-placed" : name;
}

}  // namespace millrace
