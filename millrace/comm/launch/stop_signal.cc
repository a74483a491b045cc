#include "millrace/comm/launch/stop_signal.h"

#include <unistd.h>

#include <csignal>
#include <cstdlib>

#include "millrace/base/error.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/signals.h"

namespace millrace {
namespace {

volatile std::sig_atomic_t caught_signal = 0;
volatile std::sig_atomic_t second_signal_exits = 1;
volatile std::sig_atomic_t next_signal_exits = 0;

extern "C" void remember_signal(int signal) {
  if (caught_signal == 0) {
    caught_signal = reported_signal(signal);
  }
  if (can_force_exit(signal)) {
    if (next_signal_exits != 0) {
      ::_exit(128 + signal);
    }
    next_signal_exits = second_signal_exits;
  }
}

// A process under a launcher may get one request twice: from a scheduler, and forwarded.
bool runs_alone() {
  try {
    return std::getenv(kJobVariable) == nullptr && find_world({}, std::getenv).num_processes == 1;
  } catch (const Error&) {
    return false;  // a launcher's variables are set; which are needed depends on the backend
  }
}

}  // namespace

Callback stop_on_signals() {
  second_signal_exits = runs_alone() ? 1 : 0;
  struct sigaction action = {};
  action.sa_handler = remember_signal;
  ::sigemptyset(&action.sa_mask);
  action.sa_flags = SA_RESTART;
  for (const int signal : kStopSignals) {
    if (signal != SIGHUP || !is_signal_ignored(signal)) {
      ::sigaction(signal, &action, nullptr);
    }
  }
  struct sigaction on_pipe = {};
  if (::sigaction(SIGPIPE, nullptr, &on_pipe) == 0 && on_pipe.sa_handler == SIG_DFL) {
    std::signal(SIGPIPE, SIG_IGN);
  }
  return {.stop_requested = [] { return caught_signal != 0; }};
}

int stop_signal() { return caught_signal; }

}  // namespace millrace
