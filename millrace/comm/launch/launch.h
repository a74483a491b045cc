// Starts the processes of a run, on this machine or over ssh, and monitors them. When one fails it
// ends the others, and starts all of them again if the restart policy allows. Knows nothing of what
// the processes do. One thread, which must be the process's main one.
//
// Each process gets the variables of find_world.h and, on this machine, the JobBoard on which it
// tells its phase, step and error. Standard output of process 0 is ours and so is its standard
// error; what the others print goes to our standard error behind "process 2: ".
//
// Nothing stays behind: a process that ends takes along what it started within its process group;
// it dies with the launcher, however that ends; descriptors close on exec but for the board; there
// is no file.
//
// - launch/find_world identifies the process. train/membership joins the world and reports its
//   status to the launcher. Only comm/engines knows which backends exist.
// - launch/attempt monitors one start of the processes, and launch/restart decides on the next.
// - The launcher restarts a command without knowing its folder. `run.json` holds the launch's id,
//   by which process 0 finds it again.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/launch/hosts.h"

namespace millrace {

// What the launcher does about a lost or frozen process. By default the run fails.
struct RestartPolicy {
  int max_restarts = 0;
  // A lost process is not replaced if at least this many workers are left. Unset: it always is.
  std::optional<int> min_workers{};
  // Once training has begun, the others continue by themselves after a loss other than process 0.
  bool survivors_regroup = false;
  // A local process that stays stopped by a signal for this long is frozen. 0: never.
  double frozen_s = 0;
};

struct LaunchPlan {
  std::string program;            // a path
  std::vector<std::string> argv;  // with argv[0]; the same for every process
  int num_processes = 1;
  int num_workers = 0;  // of all processes; needed for restart.min_workers
  std::string engine = "gloo";
  // Where they run; empty: here. The program and the working folder have the same path everywhere.
  std::vector<Host> hosts;
  std::string remote_shell = "ssh";  // a program found by PATH; takes ssh's options
  // With hosts: "NAME=value" for every process, besides forwarded_variables() (environment.h).
  std::vector<std::string> variables;
  // With hosts: process 0's store listens there, on the first host. 0: a random port.
  int store_port = 0;
  RestartPolicy restart;
  // After a failure the others get this long to end by themselves; half of it before a restart.
  double grace_s = 2;
  double term_s = 1;       // more of it, after SIGTERM; then SIGKILL
  double login_s = 120;    // for a remote shell to start its command; at least restart.frozen_s
  double reconnect_s = 2;  // before a restart on a host that ssh could not reach
};

// Returns when all processes have ended: 0, or 130 or 143 when they drained after a stop signal
// (signals.h), which is passed on to all once. When a process ends badly, or tells of a failure,
// the others are told on the board, get the grace, SIGTERM, SIGKILL, and unless the run is
// restarted the first cause (first_cause.h) is thrown. Throws Error(kInternal) as well when a
// process cannot be started; none is running then.
int launch(const LaunchPlan& plan);

// launch() of `program` with this process's command line, and one thread per BLAS call.
int launch_command_line(LaunchPlan plan, const std::string& program, int argc, char** argv);

// The `program` that starts this program again.
inline constexpr const char* kThisProgram = "/proc/self/exe";

}  // namespace millrace
