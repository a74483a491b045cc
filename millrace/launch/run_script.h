// `millrace run`: becomes the user's script, or one of its workers.
//
// The script replaces this process, so that its signals, input and exit status are those of plain
// Python. The supervisor (cli/torch/supervisor.cc) provides the workers, and ends them when the
// script ends. It is no child of the script, which may wait for all of its children.
// python/millrace/_hosts.py is the script's side.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "millrace/launch/launch_options.h"

namespace millrace {

// The first argument that makes `millrace` a supervisor.
inline constexpr const char* kSupervisorCommand = "internal-supervisor";
// "PID:SOCKET": the script's process ID, and the abstract Unix socket of its supervisor.
inline constexpr const char* kSupervisorVariable = "MILLRACE_SUPERVISOR";

// Whether `name` belongs to a launcher, and would make a library take the script for one of
// several processes. Includes the job's secret.
bool is_launcher_variable(std::string_view name);

// Whether another launcher has started this process to be a worker. Throws Error(kInvalidArgument)
// if `options` conflict with that launcher.
bool is_launched_as_worker(const LaunchOptions& options);

// Waits until the workers stand by, and executes Python with `arguments`. Returns the supervisor's
// exit status if that has reported an error. `torch_program` is the path of millrace-torch. It
// forks, and also returns or throws in the child, which must then exit.
int run_script(const LaunchOptions& options, const std::vector<std::string>& arguments,
               const std::string& torch_program, bool json);

}  // namespace millrace
