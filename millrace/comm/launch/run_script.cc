#include "millrace/comm/launch/run_script.h"

#include <fmt/format.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <functional>
#include <optional>

#include "millrace/base/document.h"
#include "millrace/base/error.h"
#include "millrace/base/value_list.h"
#include "millrace/comm/launch/child.h"
#include "millrace/comm/launch/environment.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/first_cause.h"
#include "millrace/comm/launch/plan_launch.h"
#include "millrace/comm/launch/script_restarts.h"
#include "millrace/comm/launch/start_process.h"

namespace millrace {
namespace {

constexpr auto kLauncherNames = std::to_array<std::string_view>({"RANK",
                                                                 "WORLD_SIZE",
                                                                 "LOCAL_RANK",
                                                                 "LOCAL_WORLD_SIZE",
                                                                 "GROUP_RANK",
                                                                 "GROUP_WORLD_SIZE",
                                                                 "NODE_RANK",
                                                                 "ROLE_RANK",
                                                                 "ROLE_NAME",
                                                                 "ROLE_WORLD_SIZE",
                                                                 "MASTER_ADDR",
                                                                 "MASTER_PORT",
                                                                 "SLURM_PROCID",
                                                                 "SLURM_LOCALID",
                                                                 "SLURM_NODEID",
                                                                 "SLURM_NPROCS",
                                                                 "SLURM_GTIDS",
                                                                 "SLURM_TASK_PID",
                                                                 "SLURM_TASKS_PER_NODE",
                                                                 kProcessVariable,
                                                                 kProcessesVariable,
                                                                 kLocalProcessVariable,
                                                                 kJobVariable,
                                                                 kStoreVariable,
                                                                 kEngineVariable,
                                                                 kSecretVariable,
                                                                 kSupervisorVariable,
                                                                 kReportVariable,
                                                                 kInterpreterVariable});
constexpr auto kLauncherPrefixes =
    std::to_array<std::string_view>({"TORCHELASTIC_", "SLURM_NTASKS", "SLURM_STEP", "OMPI_", "PMI_",
                                     "PMIX_", "MPI_LOCAL", "MV2_COMM_WORLD_"});

int await_exit_status(pid_t pid) {
  int status = 0;
  ::waitpid(pid, &status, 0);
  if (WIFSIGNALED(status)) {
    throw Error(ErrorCode::kInternal, fmt::format("the workers' supervisor was killed by {}",
                                                  describe_kill(WTERMSIG(status))));
  }
  return WEXITSTATUS(status);
}

// Returns 0 once the workers stand by, or the supervisor's exit status. It bounds its own waits.
int start_supervisor(const ScriptLaunch& launch, int restarts, pid_t script,
                     const std::string& socket) {
  const LaunchOptions& options = launch.options;
  Value request = Value::map();
  request.set("script", Value::of(script));
  request.set("socket", Value::of(socket));
  request.set("json", Value::of(launch.json));
  request.set("restarts", Value::of(restarts));
  request.set("may_restart", Value::of(launch.max_restarts > 0));
  request.set("file", Value::of(options.hosts));
  set_if_given(request, "processes", options.processes);
  std::vector<std::string> variables;  // other users can read the request, but not these
  for (const std::string& argument : options.env) {
    variables.push_back(fmt::format("{}{}={}", kEnvArgumentVariable, variables.size(), argument));
  }
  request.set("variables", Value::of(std::ssize(variables)));
  Pipe answer = make_pipe();
  const pid_t pid = start_child({.program = launch.torch_program,
                                 .argv = {"millrace", kSupervisorCommand, to_json(request, -1)},
                                 .environment = environment_with(variables),
                                 .output_fd = answer.write.get()});
  answer.write.close();
  std::string line;
  for (char c = 0; c != '\n' && ::read(answer.read.get(), &c, 1) == 1;) {
    line += c;
  }
  if (line == "ready\n") {
    return 0;
  }
  std::fputs(line.c_str(), stdout);  // the error, under --json
  return await_exit_status(pid);
}

// Starts the supervisor from a child that then exits. Returns nothing in the process that is to
// become the script, and otherwise the status with which to exit.
std::optional<int> start_detached_supervisor(const ScriptLaunch& launch, int restarts,
                                             const std::string& socket) {
  const pid_t script = ::getpid();
  const auto inherited = std::signal(SIGCHLD, SIG_DFL);  // if ignored, children leave no status
  const pid_t child = ::fork();
  if (child < 0) {
    throw Error(ErrorCode::kInternal,
                fmt::format("cannot start the workers' supervisor: {}", std::strerror(errno)));
  }
  if (child == 0) {
    return start_supervisor(launch, restarts, script, socket);
  }
  const int status = await_exit_status(child);
  std::signal(SIGCHLD, inherited);
  return status == 0 ? std::nullopt : std::optional(status);
}

// Whether users also set `name` themselves, where there is no launcher.
bool is_user_setting(std::string_view name) {
  return name.starts_with("MASTER_") || name.starts_with("OMPI_");
}

void unset_launcher_variables() {
  const bool has_launcher =
      !find_launcher(std::getenv).started_by.empty() || std::getenv("RANK") != nullptr;
  for (const std::string& variable : environment_with({})) {
    const std::string name(variable_name(variable));
    if (is_launcher_variable(name) && (has_launcher || !is_user_setting(name))) {
      ::unsetenv(name.c_str());
    }
  }
}

// `millrace train` takes its options at the end too.
void warn_of_late_options(const std::vector<std::string>& arguments) {
  for (const std::string& argument : arguments) {
    const std::string_view name = variable_name(argument);
    if (name == "--hosts" || name == "--processes") {
      print_launcher_line(
          fmt::format("options after the script go to the script, so no workers are started; to "
                      "start them, put {} before it",
                      name));
      return;
    }
  }
}

// Returns only if the workers cannot start. Otherwise it calls `on_start` and executes Python.
int become_script(const ScriptLaunch& launch, int restarts, const std::function<void()>& on_start) {
  const char* interpreter = std::getenv(kInterpreterVariable);
  std::vector<std::string> command = {interpreter == nullptr ? "python3" : interpreter};
  command.insert(command.end(), launch.arguments.begin(), launch.arguments.end());
  const bool has_workers = !launch.options.hosts.empty() ||
                           launch.options.processes.value_or(1) > 1 ||
                           find_launcher(std::getenv).num_processes > 1;
  const std::string socket = "millrace-" + random_launch_id();
  if (has_workers) {
    if (const std::optional<int> status = start_detached_supervisor(launch, restarts, socket)) {
      return *status;
    }
  } else if (restarts == 0 && !launch.options.processes) {
    warn_of_late_options(launch.arguments);
  }
  unset_launcher_variables();
  if (has_workers) {
    ::setenv(kSupervisorVariable, fmt::format("{}:{}", ::getpid(), socket).c_str(), 1);
  }
  if (!launch.report.empty()) {
    ::setenv(kReportVariable, fmt::format("{}:{}", ::getpid(), launch.report).c_str(), 1);
  }
  on_start();
  replace_process(command.front(), command);
}

}  // namespace

bool is_launcher_variable(std::string_view name) {
  const auto begins_name = [name](std::string_view prefix) { return name.starts_with(prefix); };
  return std::ranges::count(kLauncherNames, name) > 0 ||
         std::ranges::any_of(kLauncherPrefixes, begins_name);
}

bool is_launched_as_worker(const LaunchOptions& options) {
  const WorldPlace place = find_launcher(std::getenv);
  check_launch_options(options, place);
  return place.process > 0;
}

int run_script(const ScriptLaunch& launch) {
  if (launch.max_restarts == 0) {
    return become_script(launch, 0, [] {});
  }
  return run_with_restarts(launch.max_restarts,
                           [&launch](int restarts, const std::function<void()>& on_start) {
                             return become_script(launch, restarts, on_start);
                           });
}

}  // namespace millrace
