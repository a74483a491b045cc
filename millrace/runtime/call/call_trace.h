// What this process's ranks did in a call, for the report of millrace.explain.
#pragma once

#include "millrace/core/trace.h"
#include "millrace/runtime/call/call.h"

namespace millrace {

// Only `ranks` is set. Each one's times count from its origin_s, at which it began the phase. On a
// GPU they are those at which the work was queued, because timing it would make the host wait.
Trace last_phase_trace(const Call& call);

}  // namespace millrace
