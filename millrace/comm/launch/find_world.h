// Reads off the environment which process of which world this one is. Used by both programs before
// anything else of a `train`; the variables are those of our launcher, torchrun, Open MPI, MPICH
// and Slurm, looked for in that order (docs/processes.md lists them). Pure but for the function it
// is given.
#pragma once

#include <functional>
#include <optional>
#include <string>
#include <string_view>

#include "millrace/base/error.h"
#include "millrace/core/world_place.h"

namespace millrace {

// What the command line says of the world: TrainArgs' options.
struct WorldRequest {
  std::string engine;  // --engine; empty: not given
  int processes = 0;   // --processes; 0: not given
};

// Our launcher's own variables.
inline constexpr const char* kProcessVariable = "MILLRACE_PROCESS";
inline constexpr const char* kProcessesVariable = "MILLRACE_PROCESSES";
inline constexpr const char* kLocalProcessVariable = "MILLRACE_LOCAL_PROCESS";
inline constexpr const char* kBoardVariable = "MILLRACE_BOARD_FD";
inline constexpr const char* kJobVariable = "MILLRACE_JOB";
inline constexpr const char* kStoreVariable = "MILLRACE_STORE";  // host:port
inline constexpr const char* kEngineVariable = "MILLRACE_ENGINE";
// Read under every launcher.
inline constexpr const char* kSecretVariable = "MILLRACE_SECRET";
inline constexpr const char* kJoinTimeoutVariable = "MILLRACE_JOIN_TIMEOUT_S";
// The fields of LaunchAttempt.
inline constexpr const char* kLaunchIdVariable = "MILLRACE_LAUNCH_ID";
inline constexpr const char* kRestartsVariable = "MILLRACE_RESTARTS";
inline constexpr const char* kRestartCauseVariable = "MILLRACE_RESTART_CAUSE";
inline constexpr const char* kWorkersLeftVariable = "MILLRACE_WORKERS_LEFT";

// The ports that Millrace chooses for a store: below those that Linux gives to outgoing
// connections.
inline constexpr int kFirstStorePort = 20000;
inline constexpr int kLastStorePort = 31999;

// Under torchrun and in job files, where a replacement host may be slow to start.
inline constexpr int kClusterJoinTimeoutS = 600;

using GetVariable = std::function<const char*(const char*)>;  // std::getenv

// One process (num_processes 1, engine "") where no world is found or the world is of one process.
// Throws Error(kInvalidArgument) with the variable as key where variables are missing, not numbers,
// out of range, or contradict each other or the request.
WorldPlace find_world(const WorldRequest& request, const GetVariable& get);

// The first step of find_world, for callers that connect the processes in another way: only
// `started_by`, `process`, `num_processes` and `local_process` are set, and only their variables
// can cause an error.
WorldPlace find_launcher(const GetVariable& get);

// Whether the launcher says that all processes are on this host. Nothing if it does not say.
std::optional<bool> runs_on_one_host(const WorldPlace& place, const GetVariable& get);

// The place's secret, or else the one that torchrun's processes share on one host
// (torchrun_secret.h). Empty if there is none.
std::string find_secret(const WorldPlace& place, const GetVariable& get);

// The value of kJoinTimeoutVariable; 0 if it is not set.
int find_join_timeout_s(const GetVariable& get);

// The value of torchrun's --max-restarts; none under other launchers.
std::optional<int> find_torchrun_restarts(const GetVariable& get);

// Adds to an error which variables of another launcher made this process part of a world, and how
// to run alone. They may be left over, as in the shell of `srun --pty`. Unchanged if there are
// none.
Error with_world_origin(const Error& error, const GetVariable& get);

// The engine's name, or Error(kInvalidArgument) with the nearest one.
void check_engine(const std::string& engine);

// The first host of a list in Slurm's notation: "node[01-04,7],gpu3" is node01. Throws
// Error(kInvalidArgument) when the list is empty or a bracket is not closed.
std::string first_host(std::string_view host_list);

}  // namespace millrace
