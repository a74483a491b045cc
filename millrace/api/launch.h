// Runs a program that uses Trainer as several processes, on this machine or over ssh.
//
//   const millrace::RunConfig config = millrace::load_config("run.toml");
//   if (auto status = millrace::launch_processes(config, {.processes = 2}, argc, argv)) {
//     return *status;
//   }
//   millrace::Trainer(config).fit();
#pragma once

#include <optional>

#include "millrace/comm/launch/launch_options.h"
#include "millrace/core/run_config.h"

namespace millrace {

// Starts this program once per process with the same arguments, waits, and returns the run's exit
// status; throws the first error of a failed run. After a lost process it starts the program again,
// up to `parallel.max_restarts` times. Returns nothing where this process is to train: in the
// started processes, under another launcher, and if one process without restarts was asked for.
// Call it from the main thread before other threads exist.
std::optional<int> launch_processes(const RunConfig& config, const LaunchOptions& options, int argc,
                                    char** argv);

}  // namespace millrace
