#include "millrace/comm/launch/first_cause.h"

#include <fmt/format.h>

#include <algorithm>
#include <csignal>
#include <functional>
#include <map>

namespace millrace {
namespace {

using CauseKind = ProcessEnd::How;

// Knows the signals that can end a process. sigabbrev_np() would need glibc 2.32.
std::string signal_name(int signal) {
  static const std::map<int, const char*> names = {
      {SIGHUP, "HUP"},   {SIGINT, "INT"},   {SIGQUIT, "QUIT"},     {SIGILL, "ILL"},
      {SIGTRAP, "TRAP"}, {SIGABRT, "ABRT"}, {SIGBUS, "BUS"},       {SIGFPE, "FPE"},
      {SIGKILL, "KILL"}, {SIGUSR1, "USR1"}, {SIGSEGV, "SEGV"},     {SIGUSR2, "USR2"},
      {SIGPIPE, "PIPE"}, {SIGALRM, "ALRM"}, {SIGTERM, "TERM"},     {SIGSTKFLT, "STKFLT"},
      {SIGXCPU, "XCPU"}, {SIGXFSZ, "XFSZ"}, {SIGVTALRM, "VTALRM"}, {SIGPROF, "PROF"},
      {SIGPOLL, "POLL"}, {SIGPWR, "PWR"},   {SIGSYS, "SYS"}};
  return names.contains(signal) ? fmt::format("signal {} ({})", signal, names.at(signal))
                                : fmt::format("signal {}", signal);
}

// " while training, after step 120"
std::string when(const ProcessEnd& end) {
  std::string text = fmt::format(" while {}", to_string(end.phase));
  if (end.step) {
    text += fmt::format(", after step {}", *end.step);
  }
  return text;
}

// What a person can do about a cause that is not in the program's input.
std::string_view go_on(const ProcessEnd& end) { return end.step ? kResumeAdvice : ""; }

bool is_about_others(ErrorCode code) {
  return code == ErrorCode::kPeerLost || code == ErrorCode::kTimeout ||
         code == ErrorCode::kInterrupted;
}

const ProcessEnd* first_of(const std::vector<ProcessEnd>& ends,
                           const std::function<bool(const ProcessEnd&)>& is_candidate,
                           const std::function<int64_t(const ProcessEnd&)>& order) {
  const ProcessEnd* first = nullptr;
  for (const ProcessEnd& end : ends) {
    if (is_candidate(end) && (first == nullptr || order(end) < order(*first))) {
      first = &end;
    }
  }
  return first;
}

int64_t seen_order(const ProcessEnd& end) { return end.order; }
int64_t told_order(const ProcessEnd& end) { return end.failure->order; }

Error at_its_rank(Error error, const ProcessEnd& end) {
  if (end.ranks && end.ranks->first == end.ranks->second) {
    error.at_rank(end.ranks->first);
  }
  return error;
}

Error killed(const ProcessEnd& end) {
  return at_its_rank(
      {ErrorCode::kPeerLost, fmt::format("{} was killed by {}{}{}", describe(end),
                                         describe_kill(end.value), when(end), go_on(end))},
      end);
}

Error told(const ProcessEnd& end) {
  const Error& its = end.failure->error;
  return with_message(its, fmt::format("{} failed{}: {}", describe(end), when(end), its.message()));
}

Error stopped(const ProcessEnd& end) {
  const char* wait =
      end.frozen ? "did not continue within parallel.timeout_s" : "others waited for it";
  return at_its_rank(
      {ErrorCode::kPeerLost, fmt::format("{} is stopped by a signal{}, and {}{}", describe(end),
                                         when(end), wait, go_on(end))},
      end);
}

// Status 2 means that the input is wrong, and so it stays.
Error silent(const ProcessEnd& end) {
  const ErrorCode code = end.value == 2 ? ErrorCode::kInvalidArgument : ErrorCode::kInternal;
  return at_its_rank(
      {code, fmt::format(
                 "{} ended with status {}{}; {}", describe(end), end.value, when(end),
                 lost_connection(end)
                     ? "this status comes from ssh, which could not connect or lost the connection"
                     : "see its output above for the cause")},
      end);
}

}  // namespace

bool is_drained_status(int status) { return status == 128 + SIGINT || status == 128 + SIGTERM; }

bool ended_badly(const ProcessEnd& end) {
  if (end.how == CauseKind::kSignal) {
    return !end.ended_by_us;
  }
  return end.how == CauseKind::kStatus && end.value != 0 && !is_drained_status(end.value);
}

bool reported_own_error(const ProcessEnd& end) {
  return end.failure && !is_about_others(end.failure->error.code());
}

bool lost_connection(const ProcessEnd& end) {
  return end.by_ssh && end.how == CauseKind::kStatus && end.value == 255;
}

std::string describe(const ProcessEnd& end) {
  std::string text = fmt::format("process {} (", end.process);
  if (!end.by_ssh) {
    text += fmt::format("pid {}, ", end.pid);
  }
  if (end.ranks) {
    const auto& [first, last] = *end.ranks;
    text += first == last ? fmt::format("rank {}, ", first)
                          : fmt::format("ranks {} to {}, ", first, last);
  }
  text += "host " + end.host;
  if (!end.stages.empty()) {
    text += ", " + end.stages;
  }
  return text + ")";
}

std::string describe_kill(int signal) {
  return signal_name(signal) +
         (signal == SIGKILL ? ", manually or by the out-of-memory killer" : "");
}

std::optional<Error> first_cause(const std::vector<ProcessEnd>& ends) {
  const auto with_code = [](const std::function<bool(ErrorCode)>& fits) {
    return [fits](const ProcessEnd& end) { return end.failure && fits(end.failure->error.code()); };
  };
  const auto is_killed = [](const ProcessEnd& end) {
    return end.how == CauseKind::kSignal && ended_badly(end) &&
           !(end.value == SIGABRT && (end.after_a_failure || end.failure));
  };
  if (const ProcessEnd* end = first_of(ends, is_killed, seen_order)) {
    return killed(*end);
  }
  if (const ProcessEnd* end = first_of(ends, reported_own_error, told_order)) {
    return told(*end);
  }
  const auto waited = with_code([](ErrorCode code) { return code == ErrorCode::kTimeout; });
  const auto lost = with_code([](ErrorCode code) { return code == ErrorCode::kPeerLost; });
  const bool in_vain = std::any_of(ends.begin(), ends.end(), [&](const ProcessEnd& end) {
    return waited(end) || lost(end) || ended_badly(end) || end.frozen;
  });
  const auto is_stopped = [](const ProcessEnd& end) { return end.how == CauseKind::kStopped; };
  if (const ProcessEnd* end = first_of(ends, is_stopped, seen_order); end != nullptr && in_vain) {
    return stopped(*end);
  }
  const auto is_silent = [](const ProcessEnd& end) {
    return end.how == CauseKind::kStatus && ended_badly(end) && !end.failure;
  };
  if (const ProcessEnd* end = first_of(ends, is_silent, seen_order)) {
    return silent(*end);
  }
  for (const auto& about_others : {waited, lost}) {
    if (const ProcessEnd* end = first_of(ends, about_others, told_order)) {
      return told(*end);
    }
  }
  // Fell over in a way that the above takes for a consequence, of nothing that anybody told.
  if (const ProcessEnd* end = first_of(ends, ended_badly, seen_order)) {
    return end->how == CauseKind::kSignal ? killed(*end) : silent(*end);
  }
  return std::nullopt;
}

std::string cause_line(const Error& cause) {
  std::string line = cause.what();
  line.resize(std::min(line.find('\n'), line.size()));
  if (const std::size_t advice = line.find(kResumeAdvice); advice != std::string::npos) {
    line.erase(advice, kResumeAdvice.size());
  }
  return line;
}

Error with_message(const Error& error, std::string message) {
  Error result(error.code(), std::move(message));
  if (error.file()) {
    result.in_file(*error.file(), error.line().value_or(0));
  }
  if (error.key()) {
    result.at_key(*error.key());
  }
  if (error.rank()) {
    result.at_rank(*error.rank());
  }
  if (error.stage()) {
    result.at_stage(*error.stage());
  }
  if (error.microbatch()) {
    result.at_microbatch(*error.microbatch());
  }
  if (error.action()) {
    result.at_action(*error.action());
  }
  return result;
}

}  // namespace millrace
