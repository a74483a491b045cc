// More ranks than cores. The simulator gives each rank a device of its own; while k ranks compute
// on c < k cores, each takes k / c times as long (processor sharing). All that compute are slowed
// alike, so with free links the order of events stays, and one factor on a profile's times gives
// the exact length of the whole. With links that take time it is an estimate.
#pragma once

#include <vector>

#include "millrace/core/profile.h"
#include "millrace/core/trace.h"

namespace millrace {

struct SharedCores {
  std::vector<int> ranks;  // that run on the same cores
  int num_cores = 1;

  bool too_few() const { return static_cast<int>(ranks.size()) > num_cores; }
};

// At least 1: the mean of max(1, k / c) over the time in which any of these ranks computes in
// `alone`, a trace of ranks with a core each. Updates do not count: a rule's may be time on a link.
double sharing_slowdown(const Trace& alone, const SharedCores& shared);

// All seconds of its layers times `factor`.
Profile slowed(Profile profile, double factor);

}  // namespace millrace
