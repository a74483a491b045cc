// Compares what a job requests from its scheduler with what its run will use.
#pragma once

#include <string>
#include <vector>

#include "millrace/core/run_config.h"
#include "millrace/methods/cloud/job_files.h"

namespace millrace::cloud {

// The cores that the busiest of the job's processes uses.
int cores_per_process(const Job& job, const ParallelConfig& parallel);

// One sentence, with its remedy, for each contradiction. `backend` is empty for the default.
std::vector<std::string> job_warnings(const Job& job, const RunConfig& config,
                                      const std::string& run_dir, const std::string& backend);

}  // namespace millrace::cloud
