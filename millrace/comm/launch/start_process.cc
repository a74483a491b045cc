#include "millrace/comm/launch/start_process.h"

#include <fmt/format.h>
#include <sys/wait.h>
#include <unistd.h>

#include <csignal>
#include <filesystem>
#include <random>
#include <string_view>
#include <utility>

#include "millrace/base/host_name.h"
#include "millrace/base/secure_random.h"
#include "millrace/comm/launch/board_line.h"
#include "millrace/comm/launch/environment.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/mpirun.h"
#include "millrace/comm/launch/remote_shell.h"

namespace millrace {
namespace {

template <typename T>
std::string assignment(const char* name, const T& value) {
  return fmt::format("{}={}", name, value);
}

}  // namespace

void LaunchedChild::forward_lines() {
  for (LineForwarder& forwarder : lines) {
    forwarder.forward();
  }
}

std::optional<int> LaunchedChild::reap() {
  siginfo_t info = {};
  if (!running() ||
      ::waitid(P_PID, static_cast<id_t>(end.pid), &info, WEXITED | WNOHANG | WNOWAIT) != 0 ||
      info.si_pid == 0) {
    return std::nullopt;
  }
  // Until it is reaped, its group's number cannot be reused.
  ::kill(-end.pid, SIGKILL);
  int status = 0;
  ::waitpid(end.pid, &status, 0);
  forward_lines();  // its last board line
  return status;
}

void LaunchedChild::set_end(int wait_status) {
  using enum ProcessEnd::How;
  end.how = WIFSIGNALED(wait_status) ? kSignal : kStatus;
  end.value = WIFSIGNALED(wait_status) ? WTERMSIG(wait_status) : WEXITSTATUS(wait_status);
  if (end.by_ssh && end.how == kStatus && end.value > 128 && end.value < 128 + NSIG &&
      !is_drained_status(end.value)) {
    end.how = kSignal;  // as the remote shell reports it
    end.value -= 128;
  }
}

void LaunchedChild::kill_and_reap() {
  if (running()) {
    ::kill(-end.pid, SIGKILL);
    int status = 0;
    ::waitpid(end.pid, &status, 0);
    set_end(status);
  }
}

LaunchedChild start_process(const ProcessRequest& request, JobBoard& board) {
  const bool remote = !request.host.empty();
  const int process = request.process;
  LaunchedChild child;
  child.end.process = process;
  child.end.by_ssh = remote;
  child.end.host = remote ? request.host : own_host_name();
  std::vector<std::string> variables = request.variables;
  variables.push_back(request.shares_board ? assignment(kBoardVariable, board.fd())
                                           : assignment(kBoardLinesVariable, 1));
  variables.push_back(assignment(kSecretVariable, request.secret));
  ChildRequest started;
  Pipe commands;
  if (remote) {
    started.program = find_in_path(request.remote_shell);
    started.argv =
        remote_shell_argv(request.remote_shell, request.host,
                          remote_command(request.folder, request.program,
                                         {request.argv.begin() + 1, request.argv.end()}));
    started.environment = environment_with({});
    commands = variables_input(variables);
    started.input_fd = commands.read.get();
  } else {
    started.program = request.program;
    started.argv = request.argv;
    started.environment = environment_with(variables);
    started.inherited_fd = request.shares_board ? board.fd() : -1;
  }
  const auto takes_line = [&board, report = child.report.get(), process,
                           hides_line = request.hides_line](std::string_view& line) {
    return is_echoed_variable(line) || report->take(line) ||
           take_board_line(line, board, process) || (hides_line && hides_line(line));
  };
  std::vector<Descriptor> theirs;
  const auto forward = [&](int& fd, int target) {
    Pipe pipe = make_pipe();
    fd = pipe.write.get();
    theirs.push_back(std::move(pipe.write));
    child.lines.emplace_back(std::move(pipe.read), target,
                             process > 0 ? fmt::format("process {}: ", process) : "", takes_line);
  };
  if (process > 0 || remote) {
    forward(started.output_fd, process == 0 ? STDOUT_FILENO : STDERR_FILENO);
    forward(started.error_fd, STDERR_FILENO);
  }
  child.end.pid = start_child(started);
  child.commands = std::move(commands.write);
  return child;
}

std::vector<std::string> place_variables(const WorldPlace& place) {
  return {assignment(kJobVariable, place.job_id),
          assignment(kProcessVariable, place.process),
          assignment(kProcessesVariable, place.num_processes),
          assignment(kLocalProcessVariable, place.local_process),
          assignment(kStoreVariable, fmt::format("{}:{}", place.store_host, place.store_port)),
          assignment(kEngineVariable, place.engine)};
}

std::string random_launch_id() {
  std::random_device random;
  return fmt::format("{:08x}{:08x}", random(), random());
}

ProcessStarter::ProcessStarter(const LaunchPlan& plan, const LaunchAttempt& attempt,
                               JobBoard& board)
    : plan_(plan), board_(board), secret_(random_token()), job_id_(random_launch_id()) {
  if (!plan.hosts.empty()) {
    places_ = place_on_hosts(plan.hosts, plan.num_processes);
    remote_variables_ = forwarded_variables(plan.variables);
  }
  if (!attempt.launch_id.empty()) {
    attempt_variables_ = {assignment(kLaunchIdVariable, attempt.launch_id),
                          assignment(kRestartsVariable, attempt.restarts),
                          assignment(kRestartCauseVariable, attempt.cause),
                          assignment(kWorkersLeftVariable, attempt.workers)};
  }
}

LaunchedChild ProcessStarter::start(int process) const {
  WorldPlace place;
  place.process = process;
  place.num_processes = plan_.num_processes;
  place.local_process = process;
  place.engine = plan_.engine;
  place.store_host = "127.0.0.1";
  place.job_id = job_id_;
  ProcessRequest request;
  request.process = process;
  request.program = plan_.program;
  request.argv = plan_.argv;
  request.secret = secret_;
  request.shares_board = places_.empty();
  if (!places_.empty()) {
    const std::string& first = places_[0].host;
    place.store_host = first.substr(first.find('@') + 1);
    place.store_port = plan_.store_port;
    place.local_process = places_[process].local_process;
    request.host = places_[process].host;
    request.remote_shell = plan_.remote_shell;
    request.folder = std::filesystem::current_path().string();
  }
  for (const auto& some : {remote_variables_, attempt_variables_, place_variables(place)}) {
    request.variables.insert(request.variables.end(), some.begin(), some.end());
  }
  return start_process(request, board_);
}

LaunchedChild ProcessStarter::start_mpirun() const {
  MpirunPlan mpirun;
  mpirun.num_processes = plan_.num_processes;
  mpirun.hosts = plan_.hosts;
  mpirun.remote_shell = plan_.remote_shell;
  mpirun.as_root = ::geteuid() == 0;
  mpirun.program = plan_.program;
  mpirun.arguments = {plan_.argv.begin() + 1, plan_.argv.end()};
  std::vector<std::string> variables = remote_variables_;
  variables.insert(variables.end(), attempt_variables_.begin(), attempt_variables_.end());
  variables.push_back(assignment(kJobVariable, job_id_));
  if (places_.empty()) {  // local processes inherit mpirun's environment
    variables.push_back(
        fmt::format("{}=/proc/{}/fd/{}", kBoardPathVariable, ::getpid(), board_.fd()));
  } else {  // mpirun takes the values from its environment
    for (const std::string& variable : variables) {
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
