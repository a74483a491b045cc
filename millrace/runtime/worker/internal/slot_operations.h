// Runs a schedule's custom operations on a microbatch in flight. Used from the rank's thread.
#pragma once

#include "millrace/runtime/stage/internal/slots.h"
#include "millrace/runtime/worker/internal/segment_context.h"

namespace millrace::internal {

// Runs the cleanups of earlier operations, and then the operations before `pass`.
void operations_before(ActionKind pass, int stage, Slot& slot, const SegmentContext& context);
void operations_after(ActionKind pass, int stage, Slot& slot, const SegmentContext& context);

}  // namespace millrace::internal
