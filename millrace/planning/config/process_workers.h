// The workers of a run in several processes. An open layout has one per process.
#pragma once

#include <optional>
#include <string>

#include "millrace/base/error.h"
#include "millrace/core/run_config.h"
#include "millrace/planning/config/parse.h"

namespace millrace {

// Nothing for a layout that is open apart from the recovery keys.
inline std::optional<int> stated_workers(ParallelConfig parallel) {
  parallel.max_restarts = 0;
  parallel.min_workers.reset();
  parallel.chain_replication_steps = 0;
  parallel.global_replication_steps = 0;
  return has_open_layout(parallel) ? std::nullopt : std::optional(parallel.workers);
}

// In a single process without recovery keys the layout stays open, and planning divides the cores.
inline RunConfig with_process_workers(RunConfig config, int num_processes) {
  ParallelConfig& parallel = config.parallel;
  if (stated_workers(parallel) || (num_processes == 1 && has_open_layout(parallel))) {
    return config;
  }
  if (parallel.min_workers > num_processes) {
    throw Error(
        ErrorCode::kInvalidArgument,
        "expected at most " + std::to_string(num_processes) +
            ", because the run has one worker per process; lower it, or set parallel.workers")
        .at_key("parallel.min_workers");
  }
  parallel.auto_workers = false;
  parallel.workers = num_processes;
  return config;
}

}  // namespace millrace
