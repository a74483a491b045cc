#include "millrace/comm/launch/worker_processes.h"

#include <fmt/format.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <tuple>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/board_line.h"
#include "millrace/comm/launch/environment.h"
#include "millrace/comm/launch/host_scripts.h"
#include "millrace/comm/launch/host_setup.h"
#include "millrace/comm/launch/remote_shell.h"

namespace millrace {
namespace {

constexpr int kCommandNotFound = 127;
constexpr double kLongestJoinS = 24 * 3600;

// The command that starts Millrace for this process.
std::vector<std::string> millrace_command(const PlannedProcess& process) {
  if (!process.is_remote) {
    return {own_program()};
  }
  if (!process.program.empty()) {
    return {process.program};
  }
  return process.copied_worker.empty() ? installed_program() : process.copied_worker;
}

}  // namespace

WorkerProcesses::WorkerProcesses(WorkerPlan plan, const WorldPlace& script)
    : plan_(std::move(plan)),
      port_(script.store_port),
      began_s_(monotonic_s()),
      board_(JobBoard::create(script.num_processes)) {
  try {
    for (int process = 1; process < script.num_processes; ++process) {
      start(process, script);
    }
  } catch (const Error&) {
    kill_running();
    throw;
  }
}

WorkerProcesses::~WorkerProcesses() { kill_running(); }

void WorkerProcesses::start(int process, const WorldPlace& script) {
  const PlannedProcess& planned = plan_.processes.at(static_cast<std::size_t>(process));
  WorldPlace place = script;
  place.process = process;
  place.local_process = planned.local_process;
  if (!planned.is_remote && interface_in_use(plan_).empty()) {
    place.store_host = "127.0.0.1";
  }

  ProcessRequest request;
  request.process = process;
  request.host = planned.is_remote ? planned.host : "";
  request.remote_shell = plan_.remote_shell;
  request.folder = "/";
  request.argv = millrace_command(planned);
  request.program = request.argv.front();
  request.argv.emplace_back(kWorkerCommand);
  request.argv.insert(request.argv.end(), planned.devices.begin(), planned.devices.end());
  request.variables = plan_.variables_of(planned);
  // A worker must outwait this process, which knows who is missing.
  std::erase_if(request.variables, [](const std::string& variable) {
    return variable_name(variable) == kJoinTimeoutVariable;
  });
  request.variables.push_back(
      fmt::format("{}={:.0f}", kJoinTimeoutVariable, std::min(2 * plan_.start_s, kLongestJoinS)));
  for (std::string& variable : place_variables(place)) {
    request.variables.push_back(std::move(variable));
  }
  request.secret = script.secret;
  request.hides_line = [this, process](std::string_view line) {
    if (std::string text = trim(line); !text.empty()) {
      workers_.at(static_cast<std::size_t>(process - 1)).last_line = std::move(text);
    }
    return !shows_output_;
  };
  workers_.push_back({start_process(request, board_), ""});
}

std::vector<pollfd> WorkerProcesses::descriptors() const {
  std::vector<pollfd> descriptors;
  for (const Started& worker : workers_) {
    for (const LineForwarder& lines : worker.child.lines) {
      descriptors.push_back({lines.fd(), POLLIN, 0});  // poll() ignores a closed one
    }
  }
  return descriptors;
}

std::vector<HostFault> WorkerProcesses::take_faults() {
  std::vector<HostFault> faults;
  for (Started& worker : workers_) {
    worker.child.forward_lines();
    if (const std::optional<int> status = worker.child.reap()) {
      worker.child.set_end(*status);
      worker.has_outlived_ssh = worker.is_watched && !worker.child.report->status;
      if (worker.has_outlived_ssh) {
        print_launcher_line(
            fmt::format("{} lost its ssh connection{}; it stays for as long as it answers",
                        title_of(worker), in_parentheses(worker.last_line)));
      }
    }
    if (const std::optional<Error> fault = worker.is_reported ? std::nullopt : fault_of(worker)) {
      worker.is_reported = true;
      ProcessEnd end = worker.child.end;
      end.failure = board_.failure(end.process);
      faults.push_back({end.process, *fault, end.failure && !reported_own_error(end)});
    }
  }
  return faults;
}

std::string WorkerProcesses::title_of(const Started& worker) const {
  const int process = worker.child.end.process;
  return fmt::format("the worker on {} (process {})",
                     plan_.processes.at(static_cast<std::size_t>(process)).host, process);
}

std::optional<Error> WorkerProcesses::fault_of(const Started& worker) const {
  const ProcessEnd& end = worker.child.end;
  const std::string& host = plan_.processes.at(static_cast<std::size_t>(end.process)).host;
  const std::string who = title_of(worker);
  if (const std::optional<JobFailure> failure = board_.failure(end.process)) {
    return Error(failure->error.code(), fmt::format("{} failed: {}", who, failure->error.what()));
  }
  if (worker.has_outlived_ssh) {
    return worker.is_watched ? std::nullopt
                             : std::optional(Error(ErrorCode::kPeerLost, who + " was lost"));
  }
  const bool has_logged_in = !end.by_ssh || worker.child.report->started;
  if (!has_logged_in && (!worker.child.running() || monotonic_s() - began_s_ > plan_.login_s)) {
    return login_error(plan_.remote_shell, host, worker.last_line,
                       worker.child.running() ? std::optional(plan_.login_s) : std::nullopt);
  }
  if (worker.child.running() && board_.phase(end.process) == JobPhase::kStarting &&
      monotonic_s() - began_s_ > plan_.start_s) {
    return Error(ErrorCode::kTimeout,
                 fmt::format("{} has not connected to port {} within {:g} s{}; check that "
                             "`millrace --version` runs there, or raise {} if it is slow to start",
                             who, port_, plan_.start_s, in_parentheses(worker.last_line),
                             kJoinTimeoutVariable));
  }
  if (worker.child.running() || (shows_output_ && !ended_badly(end))) {
    return std::nullopt;
  }
  if (end.how == ProcessEnd::How::kSignal) {
    return Error(ErrorCode::kPeerLost,
                 fmt::format("{} was killed by {}", who, describe_kill(end.value)));
  }
  if (lost_connection(end)) {
    return Error(ErrorCode::kPeerLost, fmt::format("{} lost its ssh connection{}", who,
                                                   in_parentheses(worker.last_line)));
  }
  if (end.by_ssh && !shows_output_) {
    return start_failure(worker);
  }
  return Error(ErrorCode::kPeerLost, fmt::format("{} ended with status {}{}", who, end.value,
                                                 in_parentheses(worker.last_line)));
}

// For a remote program that ended before it could report an error.
Error WorkerProcesses::start_failure(const Started& worker) const {
  const ProcessEnd& end = worker.child.end;
  std::string problem =
      fmt::format("cannot start Millrace on {}{}", end.host, in_parentheses(worker.last_line));
  if (worker.last_line.find("unknown subcommand") != std::string::npos) {
    problem = fmt::format("{} has an older version of Millrace, which has no workers", end.host);
  } else if (end.value == kCommandNotFound &&
             worker.last_line.find("libraries") == std::string::npos) {
    problem =
        fmt::format("Millrace was not found on {}{}", end.host, in_parentheses(worker.last_line));
  }
  return {ErrorCode::kUnsupported, fmt::format("{}; {}", problem, install_remedy(end.host))};
}

void WorkerProcesses::set_watched(int process, bool is_watched) {
  Started& worker = workers_.at(static_cast<std::size_t>(process - 1));
  if (worker.child.commands.open()) {
    worker.is_watched = is_watched;
    // A watched worker ends by itself when the supervisor does, unless it is stopped.
    const std::string line = closing_signal_input(is_watched ? "CONT" : "KILL");
    std::ignore = ::write(worker.child.commands.get(), line.data(), line.size());
  }
}

void WorkerProcesses::kill(int process) {
  Started& worker = workers_.at(static_cast<std::size_t>(process - 1));
  worker.is_reported = true;
  worker.child.kill_and_reap();  // the remote shell then kills its program
}

void WorkerProcesses::stop(double grace_s) {
  constexpr double kRemoteKillS = 2;
  for (const Started& worker : workers_) {
    set_watched(worker.child.end.process, false);
  }
  wait_for_ends(grace_s);
  for (Started& worker : workers_) {
    worker.child.commands.close();  // the remote shell then kills its program
    if (worker.child.running() && !worker.child.report->started) {
      ::kill(-worker.child.end.pid, SIGKILL);
    }
  }
  wait_for_ends(kRemoteKillS);
  kill_running();
}

void WorkerProcesses::wait_for_ends(double seconds) {
  constexpr int kLookMs = 10;
  const double deadline_s = monotonic_s() + seconds;
  const auto is_running = [](const Started& worker) { return worker.child.running(); };
  while (std::ranges::any_of(workers_, is_running) && monotonic_s() < deadline_s) {
    ::poll(nullptr, 0, kLookMs);
    take_faults();
  }
}

void WorkerProcesses::kill_running() {
  for (Started& worker : workers_) {
    worker.child.kill_and_reap();
  }
}

}  // namespace millrace
