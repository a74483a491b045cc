// The order of passes in a rank's actions.
#pragma once

#include "millrace/core/action.h"

namespace millrace {

// Whether the rank's next pass after each F of `stage` is the B of that one microbatch.
inline bool backward_follows_forward(const ActionList& list, int stage) {
  const Action* forward = nullptr;  // the previous pass, if it was an F of the stage
  for (const Action& action : list) {
    if (!is_compute(action.kind)) {
      continue;
    }
    const bool is_own = action.stage == stage && action.num_microbatches() == 1;
    if (forward != nullptr && !(is_own && action.kind == ActionKind::kBackward &&
                                action.first == forward->first && action.last == forward->last)) {
      return false;
    }
    forward = action.stage == stage && action.kind == ActionKind::kForward ? &action : nullptr;
  }
  return forward == nullptr;
}

}  // namespace millrace
