// Whether a measured trace holds enough steps for its step time to mean anything.
#pragma once

#include <cstdint>

#include "millrace/core/trace.h"

namespace millrace {

// What reports show in place of such a step time.
inline constexpr const char* kTooFewSteps = "too few steps to measure";

// The first update includes the warm-up. An update with no forward since the previous one only
// drains a pipeline without a flush. Of the first stage's other updates there must be at least two,
// and more than those that drain. False for a trace that does not hold all of its events.
bool has_too_few_steps(const Trace& measured);

// Whether `steps` steps of `step_s` seconds last long enough that a difference from their
// prediction is more than noise.
inline bool is_long_enough_to_compare(int64_t steps, double step_s) {
  constexpr double kLeastS = 2;
  return static_cast<double>(steps) * step_s >= kLeastS;
}

}  // namespace millrace
