#include "millrace/comm/control/interrupts.h"

#include <atomic>
#include <csignal>
#include <limits>
#include <mutex>

#include "millrace/base/clock.h"

namespace millrace {
namespace {

using SignalHandler = void (*)(int);

std::atomic<double> interrupted_s = -std::numeric_limits<double>::infinity();
std::atomic<SignalHandler> sigint_handler = nullptr;
std::atomic<SignalHandler> sigterm_handler = nullptr;

std::atomic<SignalHandler>& program_handler(int signal) {
  return signal == SIGINT ? sigint_handler : sigterm_handler;
}

void note_interrupt(int signal) {
  interrupted_s = monotonic_s();
  program_handler(signal).load()(signal);
}

// Puts note_interrupt() in front of the first handler that it finds. A later one is left alone,
// because it may call note_interrupt() in turn.
void precede_handler(int signal) {
  struct sigaction action = {};
  if (::sigaction(signal, nullptr, &action) != 0 || (action.sa_flags & SA_SIGINFO) != 0 ||
      action.sa_handler == SIG_DFL || action.sa_handler == SIG_IGN) {
    return;
  }
  std::atomic<SignalHandler>& handler = program_handler(signal);
  if (handler == nullptr || handler == action.sa_handler) {
    handler = action.sa_handler;
    action.sa_handler = note_interrupt;
    ::sigaction(signal, &action, nullptr);
  }
}

}  // namespace

double last_interrupt_s() {
  static std::mutex mutex;
  const std::lock_guard lock(mutex);
  precede_handler(SIGINT);
  precede_handler(SIGTERM);
  return interrupted_s;
}

}  // namespace millrace
