// The defaults of a run with device = "cuda": one process per GPU, connected by NCCL. Ranks that
// must share a GPU or a process keep threads and Gloo, because NCCL supports neither.
#pragma once

#include <string>

#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/launch_options.h"
#include "millrace/core/run_config.h"

namespace millrace {

// The GPUs of this host that the run could connect by NCCL. 0 for another device, for which it
// loads no driver, and without the NCCL module.
int count_nccl_gpus(const RunConfig& config);

// Fills in the processes and the backend of a launch on this host. Processes on several hosts, or
// of another launcher, choose the backend when they meet (comm/nccl_vote.h).
LaunchOptions with_gpu_defaults(LaunchOptions options, const RunConfig& config, int num_gpus,
                                const GetVariable& get);
// For this host and this process's environment.
LaunchOptions with_gpu_defaults(const LaunchOptions& options, const RunConfig& config);

// find_world(), with WorldPlace::prefers_nccl.
WorldPlace find_run_world(const std::string& backend, const RunConfig& config,
                          const GetVariable& get);
// For this process's environment. Also loads CUDA if the run needs it (base/cuda.h).
WorldPlace find_run_world(const std::string& backend, const RunConfig& config);

}  // namespace millrace
