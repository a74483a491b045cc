// Decides whether a failed run is started again, and on which processes. Pure functions.
#pragma once

#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/comm/launch/first_cause.h"
#include "millrace/comm/launch/launch.h"
#include "millrace/core/run_config.h"
#include "millrace/core/world_place.h"

namespace millrace {

RestartPolicy restart_policy(const ParallelConfig& parallel);

// Killed, crashed, stopped or disconnected, without having reported an error.
bool is_lost(const ProcessEnd& end);

// Whether the first cause is a lost process or a timeout. Any error that a process reports about
// itself, such as bad input, a diverged run or a full disk, would come again.
bool is_recoverable(const Error& cause, const std::vector<ProcessEnd>& ends);

// The lost processes. If none is known to be, the remote ones that did not react to the failure.
std::vector<int> lost_processes(const std::vector<ProcessEnd>& ends);

// The plan for the next attempt: without as many of `lost`, their workers and their slots as
// min_workers allows. If all processes are lost, all are replaced.
LaunchPlan without_processes(const LaunchPlan& plan, const std::vector<int>& lost);

// The restarts that the processes may still make themselves. None under torchrun and Millrace's
// launcher, which start all of them again.
int restarts_without_launcher(const WorldPlace& place, const ParallelConfig& parallel);

// A line for process 0 to print if max_restarts is set under another launcher; else empty.
std::string foreign_launcher_note(const WorldPlace& place, const ParallelConfig& parallel);

}  // namespace millrace
