#include "millrace/comm/launch/script_restarts.h"

#include <fmt/format.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include <atomic>
#include <cerrno>
#include <csignal>
#include <cstdlib>
#include <cstring>
#include <string>

#include "millrace/base/error.h"
#include "millrace/comm/launch/child.h"
#include "millrace/comm/launch/find_world.h"
#include "millrace/comm/launch/first_cause.h"
#include "millrace/comm/launch/signals.h"

namespace millrace {
namespace {

std::atomic<pid_t> running_script = 0;
std::atomic<int> received_signal = 0;

void pass_signal_on(int signal, siginfo_t* info, void* /*context*/) {
  received_signal = signal;
  // A terminal sends Ctrl-C to the script too.
  if (running_script > 0 && (signal != SIGINT || info->si_code != SI_KERNEL)) {
    ::kill(running_script, signal);
  }
}

// Those that are ignored, as under nohup, stay so.
void set_stop_signals(const struct sigaction& action) {
  for (const int signal : kStopSignals) {
    if (!is_signal_ignored(signal)) {
      ::sigaction(signal, &action, nullptr);
    }
  }
}

void block_stop_signals(int how) {
  sigset_t signals;
  ::sigemptyset(&signals);
  for (const int signal : kStopSignals) {
    ::sigaddset(&signals, signal);
  }
  ::sigprocmask(how, &signals, nullptr);
}

int await_script(pid_t script) {
  int status = 0;
  while (::waitpid(script, &status, 0) < 0 && errno == EINTR) {
  }
  running_script = 0;
  return status;
}

bool was_stopped_by_user(int status) {
  return received_signal != 0 || (WIFSIGNALED(status) && WTERMSIG(status) == SIGINT);
}

int end_like(int status) {
  if (!WIFSIGNALED(status)) {
    return WEXITSTATUS(status);
  }
  const rlimit no_core{};  // which would replace the script's
  ::setrlimit(RLIMIT_CORE, &no_core);
  std::signal(WTERMSIG(status), SIG_DFL);
  ::raise(WTERMSIG(status));
  return 128 + WTERMSIG(status);
}

}  // namespace

int run_with_restarts(int max_restarts, const ScriptAttempt& attempt) {
  const auto inherited = std::signal(SIGCHLD, SIG_DFL);  // if ignored, children leave no status
  struct sigaction passing = {};
  passing.sa_sigaction = pass_signal_on;
  passing.sa_flags = SA_SIGINFO;
  set_stop_signals(passing);
  for (int restarts = 0;; ++restarts) {
    Pipe started = make_pipe();
    block_stop_signals(SIG_BLOCK);  // until the handler knows the child
    if (received_signal != 0) {
      return 128 + received_signal;
    }
    running_script = ::fork();
    if (running_script < 0) {
      throw Error(ErrorCode::kInternal,
                  fmt::format("cannot start the script: {}", std::strerror(errno)));
    }
    if (running_script == 0) {
      ::prctl(PR_SET_PDEATHSIG, SIGKILL);
      set_stop_signals({});
      std::signal(SIGCHLD, inherited);
      block_stop_signals(SIG_UNBLOCK);
      ::setenv(kRestartsVariable, std::to_string(restarts).c_str(), 1);
      return attempt(restarts,
                     [&started] { MILLRACE_CHECK(::write(started.write.get(), "", 1) == 1); });
    }
    block_stop_signals(SIG_UNBLOCK);
    const int status = await_script(running_script);
    set_nonblocking(started.read);
    char byte = 0;
    const bool has_started = restarts > 0 || ::read(started.read.get(), &byte, 1) == 1;
    if (status == 0 || restarts == max_restarts || !has_started || was_stopped_by_user(status)) {
      return end_like(status);
    }
    print_launcher_line(fmt::format("the script {}; restart {} of {}",
                                    WIFSIGNALED(status)
                                        ? "was killed by " + describe_kill(WTERMSIG(status))
                                        : fmt::format("ended with status {}", WEXITSTATUS(status)),
                                    restarts + 1, max_restarts));
  }
}

}  // namespace millrace
