// What a step would have taken had nothing else used the run's machines. Free functions.
#pragma once

#include <cstdint>
#include <string>

#include "millrace/core/cluster.h"
#include "millrace/core/trace.h"
#include "millrace/methods/replay/recording.h"

namespace millrace {

// The recording replayed with every duration and gap as long as the quickest tenth of its like:
// other programs, and other guests of the same processor, only ever make one longer. Seconds.
double undisturbed_step_s(const Recording& recording, int64_t steps_each);

// The same of a run's measured trace. `cluster`: as take_apart() takes it. 0 where the trace holds
// no two updates; throws as replay() does.
double undisturbed_step_s(const Trace& trace, const std::string& rule, const Cluster* cluster);

// Whether REDUCE under this rule is a sum over all replicas that ends with it, as match_events()
// asks.
bool reduces(const std::string& rule);

}  // namespace millrace
