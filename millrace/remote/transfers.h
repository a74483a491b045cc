// Joins the arrival logs of a job's processes into transfers on the script's clock. Pure functions.
#pragma once

#include <vector>

#include "millrace/comm/arrival_log.h"
#include "millrace/core/trace.h"

namespace millrace::remote {

// `logs` are by process, and so are the ends of the results. A worker's clock is aligned by the
// quickest frames to and from the script, which are taken to be equally quick. Without a frame in
// each direction, its transfers are left out.
std::vector<TraceTransfer> join_arrivals(const std::vector<std::vector<FrameArrival>>& logs);

}  // namespace millrace::remote
