#include "millrace/comm/launch/attempt.h"

#include <fmt/format.h>
#include <poll.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <map>
#include <set>
#include <string_view>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/shell.h"
#include "millrace/comm/launch/child.h"
#include "millrace/comm/launch/job_board.h"
#include "millrace/comm/launch/left_out.h"
#include "millrace/comm/launch/mpirun.h"
#include "millrace/comm/launch/restart.h"
#include "millrace/comm/launch/start_process.h"

namespace millrace {
namespace {

using How = ProcessEnd::How;

// How often the board is looked at for a process that failed but does not end.
constexpr double kLookSeconds = 0.5;
constexpr double kPassOnAgainSeconds = 1;
// The same under mpirun, which ends the others so soon after the first.
constexpr double kLookUnderMpirunSeconds = 0.01;

// What mpirun rests, in all, between the signals that it sends the others when one ends badly. Only
// by its own end does it say how that one ended.
constexpr double kMpirunPausesS = 2;

// How processes on other hosts are asked to end under mpirun, which answers SIGTERM by killing them
// within a second.
constexpr int kPassedOnByMpirun = SIGUSR1;

bool is_stop_signal(int signal) {
  return std::find(kStopSignals.begin(), kStopSignals.end(), signal) != kStopSignals.end();
}

class Launcher {
 public:
  Launcher(const LaunchPlan& plan, const LaunchAttempt& attempt, const Signals& signals)
      : plan_(plan),
        attempt_(attempt),
        signals_(signals),
        board_(JobBoard::create(plan.num_processes)),
        pids_(static_cast<std::size_t>(plan.num_processes)),
        left_out_(plan.grace_s) {}
  // Also when a process could not be started.
  ~Launcher() {
    for (LaunchedChild& child : children_) {
      child.kill_and_reap();
    }
  }
  Launcher(const Launcher&) = delete;
  Launcher& operator=(const Launcher&) = delete;

  AttemptResult run() {
    const ProcessStarter starter(plan_, attempt_, board_);
    if (under_mpirun_) {
      children_.push_back(starter.start_mpirun());
    }
    for (int process = 0; process < plan_.num_processes && !under_mpirun_; ++process) {
      children_.push_back(starter.start(process));
    }
    while (any_running()) {
      wait();
      take_signals();
      for (LaunchedChild& child : children_) {
        child.forward_lines();
      }
      left_out_.observe(board_.step(0), monotonic_s());
      take_ends();
      look_for_unstarted();
      look_at_board();
      look_for_frozen();
      end_left_out();
      press_on();
    }
    for (LaunchedChild& child : children_) {
      for (LineForwarder& lines : child.lines) {
        lines.finish();
      }
    }
    return result();
  }

 private:
  // How far the ending of the job has come. kLastGrace is followed by SIGKILL without SIGTERM.
  enum class Ending { kNo, kGrace, kLastGrace, kKill };

  bool remote() const { return !plan_.hosts.empty() && !under_mpirun_; }
  bool under_remote_mpirun() const { return under_mpirun_ && !plan_.hosts.empty(); }

  bool any_running() const {
    return std::any_of(children_.begin(), children_.end(),
                       [](const LaunchedChild& child) { return child.running(); });
  }

  // Until something happens or is due.
  void wait() const {
    std::vector<pollfd> fds = {{signals_.fd(), POLLIN, 0}};
    for (const LaunchedChild& child : children_) {
      for (const LineForwarder& lines : child.lines) {
        if (lines.has_pending()) {
          fds.push_back({STDOUT_FILENO, POLLOUT, 0});
        } else if (lines.open()) {
          fds.push_back({lines.fd(), POLLIN, 0});
        }
      }
    }
    double most_s = under_mpirun_ ? kLookUnderMpirunSeconds : kLookSeconds;
    if (ending_ != Ending::kNo) {
      most_s = std::clamp(deadline_s_ - monotonic_s(), 0.0, most_s);
    }
    ::poll(fds.data(), fds.size(), static_cast<int>(most_s * 1000) + 1);
  }

  void take_signals() {
    while (const int signal = signals_.next()) {
      if (can_force_exit(signal) && (std::exchange(next_forces_, true) || ending_ != Ending::kNo)) {
        passed_on_ = signal;
        at_once_ = true;
        kill_all();
      } else if (passed_on_ == 0) {
        passed_on_ = reported_signal(signal);
        pass_on();
      }
    }
    // mpirun passes it on to processes that are there, and over ssh that can take seconds.
    if (under_remote_mpirun() && passed_on_ != 0 && ending_ == Ending::kNo &&
        monotonic_s() - passed_on_s_ > kPassOnAgainSeconds) {
      pass_on();
    }
  }

  void pass_on() {
    passed_on_s_ = monotonic_s();
    for (const LaunchedChild& child : children_) {
      send(child, under_remote_mpirun() ? kPassedOnByMpirun : passed_on_);
    }
  }

  void send(const LaunchedChild& child, int signal) const {
    if (!child.running()) {
      return;
    }
    if (under_mpirun_) {
      // mpirun itself would give them one second.
      int told = 0;
      for (const int pid : pids_) {
        if (pid > 0) {
          told += ::kill(pid, signal) == 0 ? 1 : 0;
        }
      }
      if (told == 0) {
        ::kill(child.end.pid, signal);
      }
    } else if (remote()) {
      const std::string_view name = signal == SIGINT ? "INT\n" : "TERM\n";
      const ssize_t ignored = ::write(child.commands.get(), name.data(), name.size());
      static_cast<void>(ignored);  // a connection that is gone ends by itself
    } else {
      ::kill(child.end.pid, signal);
    }
  }

  void take_ends() {
    for (LaunchedChild& child : children_) {
      if (const std::optional<int> status = child.reap()) {
        child.set_end(remote() && *status == 0 ? confirmed_status(child) : *status);
        complete_end(child.end);
        note_end(child.end);
      }
    }
  }

  // The wait status for a remote shell that returned 0. That alone does not show that the program
  // ran.
  int confirmed_status(const LaunchedChild& child) {
    if (!child.report->status && !child.end.ended_by_us) {
      blame_remote_shell(child, child.report->started ? "returned 0 before the program had ended"
                                                      : "returned 0 without starting the program");
    }
    return W_EXITCODE(child.report->status.value_or(0), 0);
  }

  void look_for_unstarted() {
    const double limit_s = std::max(plan_.login_s, plan_.restart.frozen_s);
    if (!remote() || ending_ != Ending::kNo || monotonic_s() - began_s_ < limit_s) {
      return;
    }
    for (const LaunchedChild& child : children_) {
      if (child.running() && !child.report->started) {
        blame_remote_shell(child, fmt::format("did not start the program within {:g} s", limit_s),
                           ErrorCode::kTimeout);
      }
    }
  }

  void blame_remote_shell(const LaunchedChild& child, const std::string& what,
                          ErrorCode code = ErrorCode::kInternal) {
    if (!board_.failure(child.end.process)) {
      const std::string probe =
          shell_command({plan_.remote_shell, "-o", "BatchMode=yes", child.end.host, "echo ok"});
      board_.set_failure(
          child.end.process,
          Error(code, fmt::format("the remote shell {}; it must run its command, wait for it and "
                                  "pass on its output: try `{}`",
                                  what, probe)));
    }
  }

  // Adds what only the launcher knows about a process's end.
  void complete_end(ProcessEnd& end) {
    end.order = num_ended_++;
    if (under_remote_mpirun() && passed_on_ != 0 &&
        end.value == (end.how == How::kStatus ? 128 + kPassedOnByMpirun : kPassedOnByMpirun)) {
      end.how = How::kSignal;  // it came before the program could take it
      end.value = passed_on_;
    }
    const std::vector<ProcessEnd> all = look();
    end.after_a_failure = std::any_of(all.begin(), all.end(), [](const ProcessEnd& other) {
      return other.failure && other.failure->error.code() != ErrorCode::kPeerLost &&
             other.failure->error.code() != ErrorCode::kInterrupted;
    });
  }

  void note_end(ProcessEnd& end) {
    if (left_out_.contains(end.process)) {
      return;
    }
    const bool by_passed_on =
        end.how == How::kSignal && passed_on_ != 0 && is_stop_signal(end.value);
    if (by_passed_on || at_once_) {
      end.ended_by_us = true;
      status_ = 128 + passed_on_;
    } else if (end.how == How::kStatus && is_drained_status(end.value)) {
      status_ = passed_on_ != 0 ? 128 + passed_on_ : end.value;
      drained_by_itself_ = drained_by_itself_ || !end.ended_by_us;
    }
    // A command may finish and answer with status 1, as `verify` does for a difference.
    const bool answered = end.how == How::kStatus && end.value == 1 &&
                          board_.phase(end.process) == JobPhase::kDone &&
                          !board_.failure(end.process);
    if (answered) {
      status_ = end.value;
    } else if (ended_badly(end)) {
      note_failure(end.process);
    }
    if (by_passed_on) {  // others would wait for one that had no time to drain
      begin_ending();
    }
  }

  // Ends the job, unless the others can continue without this process.
  void note_failure(int process) {
    if (process != 0 && survivors_regroup()) {
      const ProcessEnd end = look()[process];
      if (is_lost(end) || (end.failure && !reported_own_error(end))) {
        leave_out(end);
        return;
      }
    }
    failed_ = true;
    begin_ending();
  }

  bool survivors_regroup() const {
    bool training_began = false;
    for (int process = 0; process < plan_.num_processes; ++process) {
      training_began = training_began || board_.step(process).has_value();
    }
    return plan_.restart.survivors_regroup && !under_mpirun_ && training_began &&
           ending_ == Ending::kNo;
  }

  void leave_out(const ProcessEnd& end) {
    left_out_.add(end.process, monotonic_s());
    // One that lost its peers needs no line: they have left it out, or are failing too.
    if (const std::optional<Error> cause = first_cause({end}); cause && is_lost(end)) {
      print_launcher_line(cause_line(*cause) + "; the other processes continue without it");
    }
  }

  // Once process 0 has finished, so have all processes that still belong to the run.
  void end_left_out() {
    if (children_.front().running() || !survivors_regroup()) {
      return;
    }
    finished_s_ = finished_s_.value_or(monotonic_s());
    const double waited_s = monotonic_s() - *finished_s_;
    for (LaunchedChild& child : children_) {
      const int process = child.end.process;
      const bool late = waited_s > plan_.grace_s && board_.phase(process) != JobPhase::kDone;
      if (!child.running() || !(late || left_out_.contains(process))) {
        continue;
      }
      left_out_.add(process, monotonic_s());
      child.end.ended_by_us = true;
      child.commands.close();
      if (!remote() || waited_s > 2 * plan_.grace_s) {
        ::kill(-child.end.pid, SIGKILL);
      }
    }
  }

  // Everything that is known of every process.
  std::vector<ProcessEnd> look() const {
    std::vector<ProcessEnd> ends;
    if (under_mpirun_) {
      ends = ends_under_mpirun(children_.front().end, board_, pids_, gone_);
    } else {
      for (const LaunchedChild& child : children_) {
        ends.push_back(child.end);
      }
    }
    for (ProcessEnd& end : ends) {
      end.how = stopped_.contains(end.process) ? How::kStopped : end.how;
      end.frozen = is_frozen(end.process);
      end.phase = board_.phase(end.process);
      end.ranks = board_.ranks(end.process);
      end.step = board_.step(end.process);
      end.stages = board_.stages(end.process);
      end.failure = board_.failure(end.process);
    }
    return ends;
  }

  // Who is who under mpirun: as it tells itself, or before that as mpirun's children show.
  void find_pids() {
    if (std::find(pids_.begin(), pids_.end(), 0) == pids_.end()) {
      return;
    }
    const std::map<int, int> seen = pids_under_mpirun(children_.front().end.pid);
    for (int process = 0; process < plan_.num_processes; ++process) {
      int& pid = pids_[static_cast<std::size_t>(process)];
      if (const auto found = seen.find(process); pid == 0 && found != seen.end()) {
        pid = found->second;
      } else if (pid == 0) {
        pid = board_.pid(process);
      }
    }
  }

  // A process that told of a failure has ended, for the others, even where it lingers. One under
  // mpirun, whose end mpirun hears of, is gone when its number is.
  void look_at_board() {
    if (failed_ || at_once_) {
      return;
    }
    if (under_mpirun_ && !under_remote_mpirun()) {
      find_pids();
    }
    for (int process = 0; under_mpirun_ && passed_on_ == 0 && process < plan_.num_processes;
         ++process) {
      const int pid = pids_[static_cast<std::size_t>(process)];
      if (gone_ < 0 && pid > 0 && has_ended(pid) && !board_.failure(process) &&
          board_.phase(process) != JobPhase::kDone) {
        gone_ = process;
        note_failure(process);
      }
    }
    for (int process = 0; process < plan_.num_processes; ++process) {
      const std::optional<JobFailure> failure = board_.failure(process);
      if (failure && failure->error.code() != ErrorCode::kInterrupted &&
          !left_out_.contains(process)) {
        note_failure(process);
      }
    }
  }

  // Known of local processes only.
  bool is_stopped_now(int process) const {
    if (under_mpirun_) {
      return pids_[process] > 0 && is_stopped(pids_[process]);
    }
    return !remote() && children_[process].running() && is_stopped(children_[process].end.pid);
  }

  // When survivors regroup, only process 0 can fail the run. If it freezes on another host, all
  // that the launcher sees is that the others give up and no step follows.
  bool is_abandoned(int process) const {
    if (process != 0 || !remote() || left_out_.size() < plan_.num_processes - 1 ||
        board_.phase(0) == JobPhase::kDone) {
      return false;
    }
    return std::any_of(children_.begin(), children_.end(), [this](const LaunchedChild& child) {
      return left_out_.is_recent(child.end.process) && board_.failure(child.end.process);
    });
  }

  bool is_frozen(int process) const {
    const auto found = idle_s_.find(process);
    return found != idle_s_.end() && found->second >= plan_.restart.frozen_s;
  }

  void look_for_frozen() {
    if (plan_.restart.frozen_s <= 0 || ending_ != Ending::kNo) {
      return;
    }
    // Time during which the launcher was suspended too does not count.
    const double now_s = monotonic_s();
    const double passed_s = std::min(now_s - std::exchange(looked_s_, now_s), 2 * kLookSeconds);
    for (int process = 0; process < plan_.num_processes; ++process) {
      if (left_out_.contains(process)) {
        continue;
      }
      const bool stopped = is_stopped_now(process);
      if (!stopped && !is_abandoned(process)) {
        idle_s_.erase(process);
      } else if (const auto [idle, is_new] = idle_s_.try_emplace(process, 0); !is_new) {
        idle->second += passed_s;
      }
      if (is_frozen(process)) {
        if (stopped) {
          stopped_.insert(process);
        }
        note_failure(process);
      }
    }
  }

  void begin_ending() {
    if (ending_ != Ending::kNo) {
      return;
    }
    note_stopped();
    const std::vector<ProcessEnd> suspects = left_out_.suspects(look());
    const std::optional<Error> cause = first_cause(suspects);
    board_.set_stop(cause ? cause->what() : "interrupted");
    // Before a restart with a known cause, the others only have their logs to flush.
    const bool hurry = attempt_.restarts < plan_.restart.max_restarts && !under_mpirun_ && cause &&
                       is_recoverable(*cause, suspects) &&
                       std::any_of(suspects.begin(), suspects.end(), is_lost);
    ending_ = hurry ? Ending::kLastGrace : Ending::kGrace;
    deadline_s_ = monotonic_s() + (hurry ? plan_.grace_s / 2 : plan_.grace_s);
  }

  // Before they are sent anything, which would change it.
  void note_stopped() {
    for (int process = 0; process < plan_.num_processes; ++process) {
      if (is_stopped_now(process)) {
        stopped_.insert(process);
      }
    }
  }

  void press_on() {
    if (ending_ == Ending::kNo || monotonic_s() < deadline_s_) {
      return;
    }
    if (ending_ == Ending::kGrace) {
      note_stopped();
      for (LaunchedChild& child : children_) {
        child.end.ended_by_us = child.end.ended_by_us || child.running();
        send(child, SIGTERM);
      }
      ending_ = Ending::kLastGrace;
      deadline_s_ = monotonic_s() + plan_.term_s + (under_mpirun_ ? kMpirunPausesS : 0);
    } else if (ending_ == Ending::kLastGrace) {
      kill_all();
    } else {
      kill_groups();
    }
  }

  // Over ssh by closing the connection's input; who does not end by that is the ssh here.
  void kill_all() {
    for (LaunchedChild& child : children_) {
      child.end.ended_by_us = child.end.ended_by_us || child.running();
      child.commands.close();
    }
    ending_ = Ending::kKill;
    deadline_s_ = monotonic_s() + (remote() ? plan_.grace_s : 0);
    if (!remote()) {
      kill_groups();
    }
  }

  void kill_groups() {
    for (const LaunchedChild& child : children_) {
      if (child.running()) {
        ::kill(-child.end.pid, SIGKILL);
      }
    }
    deadline_s_ = monotonic_s() + kLookSeconds;
  }

  // A failure that no process is known to have caused.
  std::optional<Error> failure_of_mpirun(const std::vector<ProcessEnd>& ends) const {
    if (!under_mpirun_ || gone_ >= 0) {
      return std::nullopt;
    }
    const ProcessEnd& mpirun = children_.front().end;
    if (mpirun.how == How::kSignal && !mpirun.ended_by_us) {
      return Error(
          ErrorCode::kPeerLost,
          fmt::format("mpirun (pid {}) was killed by signal {}, which ended all processes{}",
                      mpirun.pid, mpirun.value, kResumeAdvice));
    }
    const bool told = std::any_of(ends.begin(), ends.end(), [](const ProcessEnd& end) {
      return end.failure || end.how == How::kStopped;
    });
    if (!told && mpirun.how == How::kStatus) {
      return unknown_end_under_mpirun(mpirun);
    }
    return std::nullopt;
  }

  AttemptResult result() const {
    AttemptResult result;
    result.ends = look();
    result.status = at_once_ ? 128 + passed_on_ : status_;
    if (passed_on_ != 0) {
      result.stop_status = 128 + passed_on_;
    } else if (drained_by_itself_) {
      result.stop_status = status_;
    }
    if (!failed_) {
      return result;
    }
    if (const std::optional<Error> failure = failure_of_mpirun(result.ends)) {
      result.failure = failure;
      result.recoverable = failure->code() == ErrorCode::kPeerLost;
      return result;
    }
    const std::vector<ProcessEnd> suspects = left_out_.suspects(result.ends);
    const Error cause = first_cause(suspects).value_or(
        Error(ErrorCode::kPeerLost,
              fmt::format("{} ended without reporting an error; see its output above for the cause",
                          describe(result.ends[std::max(gone_, 0)]))));
    // Whatever keeps the survivors from regrouping, a restart does without it.
    const bool regrouping_failed =
        cause.code() != ErrorCode::kNoSpace &&
        std::any_of(result.ends.begin(), result.ends.end(), [this](const ProcessEnd& end) {
          return left_out_.is_recent(end.process) && is_lost(end);
        });
    result.failure = cause;
    result.recoverable = regrouping_failed || is_recoverable(cause, suspects);
    return result;
  }

  const LaunchPlan& plan_;
  const LaunchAttempt& attempt_;
  const Signals& signals_;
  const bool under_mpirun_ = plan_.engine == "mpi";
  const double began_s_ = monotonic_s();
  JobBoard board_;
  std::vector<LaunchedChild> children_;
  std::vector<int> pids_;  // under mpirun, by process; 0: not known
  LeftOutProcesses left_out_;
  std::optional<double> finished_s_;  // when process 0 was seen to have ended well

  std::set<int> stopped_;         // when they froze, or when the job began to end
  std::map<int, double> idle_s_;  // by process: for how long it has been stopped or abandoned
  double looked_s_ = monotonic_s();

  int passed_on_ = 0;  // the signal that the user sent, as reported_signal() has it
  double passed_on_s_ = 0;
  bool next_forces_ = false;  // another SIGINT or SIGTERM kills all
  bool at_once_ = false;
  bool drained_by_itself_ = false;  // a process was asked to stop by somebody else

  int num_ended_ = 0;
  bool failed_ = false;
  int gone_ = -1;  // the process under mpirun that ended first without a word
  int status_ = 0;
  Ending ending_ = Ending::kNo;
  double deadline_s_ = 0;
};

}  // namespace

AttemptResult run_attempt(const LaunchPlan& plan, const LaunchAttempt& attempt,
                          const Signals& signals) {
  return Launcher(plan, attempt, signals).run();
}

}  // namespace millrace
