#include "millrace/comm/launch/signals.h"

#include <poll.h>
#include <sys/signalfd.h>
#include <unistd.h>

#include "millrace/base/clock.h"

namespace millrace {

bool is_signal_ignored(int signal) {
  struct sigaction action = {};
  ::sigaction(signal, nullptr, &action);
  return action.sa_handler == SIG_IGN;
}

Signals::Signals() {
  sigset_t set = {};
  ::sigemptyset(&set);
  ::sigaddset(&set, SIGCHLD);
  for (const int signal : kStopSignals) {
    if (!is_signal_ignored(signal)) {  // SIGINT of a background job, SIGHUP under nohup
      ::sigaddset(&set, signal);
    }
  }
  struct sigaction action = {};
  action.sa_handler = SIG_DFL;  // if SIGCHLD is ignored, children leave no exit status
  ::sigaction(SIGCHLD, &action, &old_child_);
  action.sa_handler = SIG_IGN;
  ::sigaction(SIGPIPE, &action, &old_pipe_);
  ::sigprocmask(SIG_BLOCK, &set, &old_mask_);
  fd_ = Descriptor(::signalfd(-1, &set, SFD_CLOEXEC | SFD_NONBLOCK));
}

Signals::~Signals() {
  while (next() != 0) {  // a pending signal would replace the run's exit status
  }
  ::sigaction(SIGCHLD, &old_child_, nullptr);
  ::sigaction(SIGPIPE, &old_pipe_, nullptr);
  ::sigprocmask(SIG_SETMASK, &old_mask_, nullptr);
}

int Signals::next() const {
  signalfd_siginfo info = {};
  while (::read(fd_.get(), &info, sizeof info) == sizeof info) {
    if (info.ssi_signo != SIGCHLD) {
      return static_cast<int>(info.ssi_signo);
    }
  }
  return 0;
}

int Signals::wait(double seconds) const {
  const double deadline_s = monotonic_s() + seconds;
  while (true) {
    const int signal = next();
    const double left_s = deadline_s - monotonic_s();
    if (signal != 0 || left_s <= 0) {
      return signal;
    }
    pollfd readable = {fd(), POLLIN, 0};
    ::poll(&readable, 1, static_cast<int>(left_s * 1000) + 1);
  }
}

}  // namespace millrace
