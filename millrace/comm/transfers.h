// Joins the arrival logs of a world's processes into transfers on process 0's clock. Pure
// functions.
#pragma once

#include <vector>

#include "millrace/comm/arrival_log.h"
#include "millrace/core/trace.h"

namespace millrace {

// `logs` are by process, and so are the ends of the results. Another clock is aligned by the
// quickest frames to and from process 0, which are taken to be equally quick. Without a frame in
// each direction, its transfers are left out.
std::vector<TraceTransfer> join_arrivals(const std::vector<std::vector<FrameArrival>>& logs);

}  // namespace millrace
