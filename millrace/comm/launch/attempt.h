// One attempt at a run: starts its processes once and monitors them until all have ended.
#pragma once

#include <optional>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/comm/launch/first_cause.h"
#include "millrace/comm/launch/launch.h"
#include "millrace/comm/launch/signals.h"
#include "millrace/core/world_place.h"

namespace millrace {

struct AttemptResult {
  int status = 0;                // the exit status, if there is no failure
  int stop_status = 0;           // 130 or 143 if the launcher or a process was asked to stop
  std::optional<Error> failure;  // the first cause
  bool recoverable = false;      // another attempt may not fail
  std::vector<ProcessEnd> ends;  // by process
};

// Throws only if a process cannot be started. No process is running afterwards.
AttemptResult run_attempt(const LaunchPlan& plan, const LaunchAttempt& attempt,
                          const Signals& signals);

}  // namespace millrace
