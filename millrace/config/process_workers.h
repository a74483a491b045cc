// The workers of a run in several processes. An open layout has one per process.
#pragma once

#include <optional>

#include "millrace/config/parse.h"
#include "millrace/core/run_config.h"

namespace millrace {

// Nothing for an open layout.
inline std::optional<int> stated_workers(const ParallelConfig& parallel) {
  return has_open_layout(parallel) ? std::nullopt : std::optional(parallel.workers);
}

// In a single process the layout stays open, and planning divides the cores.
inline RunConfig with_process_workers(RunConfig config, int num_processes) {
  if (num_processes > 1 && has_open_layout(config.parallel)) {
    config.parallel.auto_workers = false;
    config.parallel.workers = num_processes;
  }
  return config;
}

}  // namespace millrace
