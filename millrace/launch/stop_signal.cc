#include "millrace/launch/stop_signal.h"

#include <unistd.h>

#include <csignal>
#include <cstdlib>

#include "millrace/base/error.h"
#include "millrace/launch/find_world.h"

namespace millrace {
namespace {

volatile std::sig_atomic_t caught_signal = 0;
volatile std::sig_atomic_t second_signal_exits = 1;

extern "C" void remember_signal(int signal) {
  if (caught_signal == 0) {
    caught_signal = signal == SIGUSR1 ? SIGTERM : signal;
  } else if (second_signal_exits != 0) {
    ::_exit(128 + signal);
  }
}

bool runs_alone() {
  try {
    return find_world({}, std::getenv).num_processes == 1;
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
  // mpirun forwards SIGUSR1, but not the other two.
  for (const int signal : {SIGINT, SIGTERM, SIGUSR1}) {
    ::sigaction(signal, &action, nullptr);
  }
  return {.stop_requested = [] { return caught_signal != 0; }};
}

int stop_signal() { return caught_signal; }

}  // namespace millrace
