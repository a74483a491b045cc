// `millrace run`: becomes the user's script, or one of its workers.
//
// The script replaces this process, so that its signals, input and exit status are those of plain
// Python. The supervisor (supervisor/supervisor.h) provides the workers, and ends them when the
// script ends. It is no child of the script, which may wait for all of its children.
// python/millrace/_launch/hosts.py is the script's side. With restarts, this process stays, and
// does all that in a child for each attempt.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "millrace/comm/launch/launch_options.h"

namespace millrace {

// The first argument that makes `millrace` a supervisor.
inline constexpr const char* kSupervisorCommand = "internal-supervisor";
// "PID:SOCKET": the script's process ID, and the abstract Unix socket of its supervisor.
inline constexpr const char* kSupervisorVariable = "MILLRACE_SUPERVISOR";
// "PID:FILE": the script's process ID, and the report that it keeps current.
inline constexpr const char* kReportVariable = "MILLRACE_REPORT";

struct ScriptLaunch {
  LaunchOptions options;
  std::vector<std::string> arguments;  // Python's
  std::string torch_program;           // the path of millrace-torch
  bool json = false;
  int max_restarts = 0;
  std::string report{};  // an absolute path; may be empty
};

// Whether `name` belongs to a launcher, and would make a library take the script for one of
// several processes. Includes the job's secret.
bool is_launcher_variable(std::string_view name);

// Whether another launcher has started this process to be a worker. Throws Error(kInvalidArgument)
// if `options` conflict with that launcher.
bool is_launched_as_worker(const LaunchOptions& options);

// Waits until the workers stand by, and executes Python. Returns the supervisor's exit status if
// that has reported an error, or with restarts the last attempt's. It forks, and also returns or
// throws in the child, which must then exit.
int run_script(const ScriptLaunch& launch);

}  // namespace millrace
