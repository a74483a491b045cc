// The schedule of branch parallelism. It takes the placement of stages on ranks from the plan. Each
// rank runs all forwards, then all backwards, then a flush. Stages on different ranks run at the
// same time unless one uses a tensor of the other.
//
// Planner `branches` chooses it.
#pragma once

namespace millrace {

inline constexpr const char* kBranchSchedule = "branches";

}  // namespace millrace
