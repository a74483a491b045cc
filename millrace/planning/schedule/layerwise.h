// Decides which ZeRO stages communicate inside their passes, unit by unit, instead of at GATHER and
// REDUCE. The runtime and the simulator both ask here. A pure function.
#pragma once

#include <vector>

#include "millrace/core/schedule.h"

namespace millrace {

// The layerwise stages, ascending. Their replicas wait for each other in every pass. A stage under
// zero-2 or zero-3 is layerwise if
// - its ranks hold no other stage: a looped schedule's point is that one gather serves a visit;
// - its replicas run the same sequence of passes; and
// - the lists do not deadlock when the replicas of all such stages wait for each other.
// A stage of a single unit gains nothing by this, and callers leave it out.
std::vector<int> layerwise_stages(const LoweredSchedule& lowered);

}  // namespace millrace
