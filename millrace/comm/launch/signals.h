// The signals that stop a run, and a descriptor from which the launcher reads them.
#pragma once

#include <array>
#include <csignal>

#include "millrace/comm/launch/child.h"

namespace millrace {

inline constexpr std::array<int, 4> kStopSignals = {SIGINT, SIGTERM, SIGUSR1, SIGHUP};

// The signal that the exit status shows: SIGUSR1 and SIGHUP count as SIGTERM.
constexpr int reported_signal(int signal) { return signal == SIGINT ? SIGINT : SIGTERM; }

// A second one of these ends a run without saving. The other two never do: a closing terminal sends
// SIGHUP twice, and a scheduler sends SIGTERM after its SIGUSR1.
constexpr bool can_force_exit(int signal) { return signal == SIGINT || signal == SIGTERM; }

bool is_signal_ignored(int signal);

// While it exists, SIGCHLD and the stop signals that are not ignored are blocked and can be read
// here, and SIGPIPE is ignored. Main thread only.
class Signals {
 public:
  Signals();
  ~Signals();
  Signals(const Signals&) = delete;
  Signals& operator=(const Signals&) = delete;

  int fd() const { return fd_.get(); }
  // The next stop signal that has arrived, or 0. Discards SIGCHLD, which only wakes a poll().
  int next() const;
  // The same, but waits for one for up to `seconds`.
  int wait(double seconds) const;

 private:
  sigset_t old_mask_ = {};
  struct sigaction old_child_ = {};
  struct sigaction old_pipe_ = {};
  Descriptor fd_;
};

}  // namespace millrace
