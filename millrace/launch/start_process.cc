#include "millrace/launch/start_process.h"

#include <fmt/format.h>
#include <unistd.h>

#include <filesystem>
#include <random>
#include <string_view>
#include <utility>

#include "millrace/base/host_name.h"
#include "millrace/base/secure_random.h"
#include "millrace/launch/board_line.h"
#include "millrace/launch/environment.h"
#include "millrace/launch/find_world.h"
#include "millrace/launch/mpirun.h"

namespace millrace {
namespace {

template <typename T>
std::string assignment(const char* name, const T& value) {
  return fmt::format("{}={}", name, value);
}

}  // namespace

std::string random_launch_id() {
  std::random_device random;
  return fmt::format("{:08x}{:08x}", random(), random());
}

ProcessStarter::ProcessStarter(const LaunchPlan& plan, const LaunchAttempt& attempt,
                               JobBoard& board)
    : plan_(plan),
      board_(board),
      secret_(random_token()),
      job_variables_{assignment(kJobVariable, random_launch_id())} {
  if (!plan.hosts.empty()) {
    places_ = place_on_hosts(plan.hosts, plan.num_processes);
    remote_variables_ = forwarded_variables(plan.variables);
  }
  if (!attempt.launch_id.empty()) {
    job_variables_.insert(job_variables_.end(),
                          {assignment(kLaunchIdVariable, attempt.launch_id),
                           assignment(kRestartsVariable, attempt.restarts),
                           assignment(kRestartCauseVariable, attempt.cause),
                           assignment(kWorkersLeftVariable, attempt.workers)});
  }
}

std::vector<std::string> ProcessStarter::variables_of(int process) const {
  const bool remote = !places_.empty();
  std::string store = "127.0.0.1:0";
  if (remote) {
    const std::string& first = places_[0].host;
    store = fmt::format("{}:{}", first.substr(first.find('@') + 1), plan_.store_port);
  }
  // Of two with one name, the remote `env` keeps the later.
  std::vector<std::string> variables = remote_variables_;
  variables.insert(variables.end(), job_variables_.begin(), job_variables_.end());
  variables.insert(
      variables.end(),
      {assignment(kProcessVariable, process), assignment(kProcessesVariable, plan_.num_processes),
       assignment(kLocalProcessVariable, remote ? places_[process].local_process : process),
       assignment(kStoreVariable, store), assignment(kEngineVariable, plan_.engine),
       remote ? assignment(kBoardLinesVariable, 1) : assignment(kBoardVariable, board_.fd())});
  return variables;
}

LaunchedChild ProcessStarter::start(int process) const {
  const bool remote = !places_.empty();
  LaunchedChild child;
  child.end.process = process;
  child.end.by_ssh = remote;
  child.end.host = remote ? places_[process].host : own_host_name();
  ChildRequest request;
  Pipe commands;
  if (remote) {
    request.program = find_in_path(plan_.remote_shell);
    request.argv = {plan_.remote_shell, "-o", "BatchMode=yes", child.end.host,
                    remote_command(std::filesystem::current_path().string(), variables_of(process),
                                   plan_.program, {plan_.argv.begin() + 1, plan_.argv.end()})};
    request.environment = environment_with({});
    commands = make_pipe();
    set_nonblocking(commands.write);
    const std::string line = secret_ + "\n";
    const ssize_t written = ::write(commands.write.get(), line.data(), line.size());
    MILLRACE_CHECK(written == std::ssize(line));  // the pipe is empty
    request.input_fd = commands.read.get();
  } else {
    request.program = plan_.program;
    request.argv = plan_.argv;
    std::vector<std::string> variables = variables_of(process);
    variables.push_back(assignment(kSecretVariable, secret_));
    request.environment = environment_with(variables);
    request.inherited_fd = board_.fd();
  }
  std::vector<Descriptor> theirs;
  const auto forward = [&](int& fd, int target) {
    Pipe pipe = make_pipe();
    fd = pipe.write.get();
    theirs.push_back(std::move(pipe.write));
    child.lines.emplace_back(std::move(pipe.read), target,
                             process > 0 ? fmt::format("process {}: ", process) : "",
                             [board = &board_, report = child.report.get(), process,
                              secret = secret_](std::string_view& line) {
                               // A remote shell with a terminal echoes its input.
                               return line.starts_with(secret) || report->take(line) ||
                                      take_board_line(line, *board, process);
                             });
  };
  if (process > 0 || remote) {
    forward(request.output_fd, process == 0 ? STDOUT_FILENO : STDERR_FILENO);
    forward(request.error_fd, STDERR_FILENO);
  }
  child.end.pid = start_child(request);
  child.commands = std::move(commands.write);
  return child;
}

LaunchedChild ProcessStarter::start_mpirun() const {
  MpirunPlan mpirun;
  mpirun.num_processes = plan_.num_processes;
  mpirun.hosts = plan_.hosts;
  mpirun.remote_shell = plan_.remote_shell;
  mpirun.as_root = ::geteuid() == 0;
  mpirun.program = plan_.program;
  mpirun.arguments = {plan_.argv.begin() + 1, plan_.argv.end()};
  mpirun.variables = remote_variables_;
  std::vector<std::string> variables = job_variables_;
  if (places_.empty()) {  // local processes inherit mpirun's environment
    variables.push_back(
        fmt::format("{}=/proc/{}/fd/{}", kBoardPathVariable, ::getpid(), board_.fd()));
  } else {
    for (const std::string& variable : job_variables_) {
      mpirun.variables.emplace_back(variable_name(variable));
    }
  }
  ChildRequest request;
  request.program = find_in_path("mpirun");
  request.argv = mpirun_command(mpirun);
  request.environment = environment_with(variables);
  LaunchedChild child;
  child.end.host = own_host_name();
  child.end.pid = start_child(request);
  return child;
}

}  // namespace millrace
