// Which schedules allow dynamic load balancing. The simulator and the runtime use this one check.
#pragma once

#include "millrace/core/schedule.h"

namespace millrace {

// Throws Error(kUnsupported) unless the schedule has a flush and its replicas form whole copies of
// the model: each runs equally many microbatches, and the same ones on all stages.
void check_on_demand(const LoweredSchedule& lowered);

}  // namespace millrace
