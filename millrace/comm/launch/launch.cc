#include "millrace/comm/launch/launch.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <random>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/base/port_range.h"
#include "millrace/comm/launch/attempt.h"
#include "millrace/comm/launch/child.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/restart.h"
#include "millrace/comm/launch/signals.h"
#include "millrace/comm/launch/start_process.h"
#include "millrace/comm/launch/threads.h"

namespace millrace {
namespace {

constexpr int kMaxPortTries = 5;

int random_store_port() {
  const PortRange range = allowed_ports().value_or(PortRange{kFirstStorePort, kLastStorePort});
  std::random_device random;
  return std::uniform_int_distribution<int>(range.first, range.last)(random);
}

// Whether the rendezvous was rejected because something else listens on the port.
bool port_was_taken(const AttemptResult& result, int port) {
  return std::any_of(result.ends.begin(), result.ends.end(), [port](const ProcessEnd& end) {
    return end.phase == JobPhase::kJoining && end.failure &&
           end.failure->error.code() == ErrorCode::kInvalidArgument &&
           end.failure->error.message().find(std::to_string(port)) != std::string::npos;
  });
}

// Another host cannot be asked for a free port, so random ones are tried.
AttemptResult run_on_free_port(LaunchPlan plan, const LaunchAttempt& attempt,
                               const Signals& signals) {
  if (plan.hosts.empty() || plan.store_port != 0) {
    return run_attempt(plan, attempt, signals);
  }
  for (int tries = 1;; ++tries) {
    plan.store_port = random_store_port();
    AttemptResult result = run_attempt(plan, attempt, signals);
    if (tries == kMaxPortTries || result.stop_status != 0 ||
        !port_was_taken(result, plan.store_port)) {
      return result;
    }
  }
}

Error with_restarts_used_up(const Error& failure, int max_restarts) {
  return with_message(failure, fmt::format("{}; no restart is left (parallel.max_restarts = {})",
                                           failure.message(), max_restarts));
}

}  // namespace

int launch(const LaunchPlan& plan) {
  const Signals signals;  // for all attempts, so that none is missed between two
  const int max_restarts = plan.restart.max_restarts;
  LaunchPlan current = plan;
  LaunchAttempt attempt{.launch_id = max_restarts > 0 ? random_launch_id() : "", .cause = ""};
  while (true) {
    const AttemptResult result = run_on_free_port(current, attempt, signals);
    if (!result.failure) {
      return result.status;
    }
    if (!result.recoverable || max_restarts == 0) {
      throw Error(*result.failure);
    }
    if (attempt.restarts == max_restarts) {
      throw with_restarts_used_up(*result.failure, max_restarts);
    }
    attempt.cause = cause_line(*result.failure);
    LaunchPlan next = without_processes(current, lost_processes(result.ends));
    const bool shrinks = next.num_processes < current.num_processes;
    const bool reconnects =
        !shrinks && std::any_of(result.ends.begin(), result.ends.end(), lost_connection);
    int stop_status = result.stop_status;
    if (stop_status == 0) {
      const int signal = signals.wait(reconnects ? plan.reconnect_s : 0);
      stop_status = signal == 0 ? 0 : 128 + reported_signal(signal);
    }
    if (stop_status != 0) {
      print_launcher_line(attempt.cause + "; not restarting, because the run was asked to stop");
      return stop_status;
    }
    ++attempt.restarts;
    std::string line =
        fmt::format("{}; restart {} of {}", attempt.cause, attempt.restarts, max_restarts);
    if (shrinks) {
      attempt.workers = next.num_workers;
      line += fmt::format(", with {} of {} workers", next.num_workers, plan.num_workers);
    }
    print_launcher_line(line);
    current = std::move(next);
  }
}

int launch_command_line(LaunchPlan plan, const std::string& program, int argc, char** argv) {
  plan.program = std::filesystem::canonical(program).string();
  plan.argv.assign(argv, argv + argc);
  set_thread_variables();
  unpin_thread();  // OpenMP may have bound it, and the processes inherit its mask
  return launch(plan);
}

}  // namespace millrace
