#include "millrace/comm/launch/mpirun.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/prctl.h>
#include <unistd.h>

#include <charconv>
#include <csignal>
#include <filesystem>
#include <fstream>
#include <string_view>
#include <system_error>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/remote_shell.h"

namespace millrace {
namespace {

// The number in the world of a process that mpirun started; nothing while it is mpirun's copy
// still, or for another program.
std::optional<int> process_of(int pid) {
  constexpr std::string_view kNumber = "OMPI_COMM_WORLD_RANK=";
  std::ifstream environment(fmt::format("/proc/{}/environ", pid), std::ios::binary);
  for (std::string variable; std::getline(environment, variable, '\0');) {
    int process = 0;
    if (variable.rfind(kNumber, 0) == 0 &&
        std::from_chars(variable.data() + kNumber.size(), variable.data() + variable.size(),
                        process)
                .ec == std::errc()) {
      return process;
    }
  }
  return std::nullopt;
}

}  // namespace

std::vector<std::string> mpirun_command(const MpirunPlan& plan) {
  std::vector<std::string> command = {"mpirun", "--oversubscribe", "--bind-to", "none"};
  if (plan.as_root) {
    command.emplace_back("--allow-run-as-root");
  }
  if (!plan.hosts.empty()) {
    std::vector<std::string> hosts;
    for (const Host& host : plan.hosts) {
      hosts.push_back(fmt::format("{}:{}", host.name, host.slots));
    }
    command.insert(command.end(), {"--host", join(hosts, ","), "--mca", "plm_rsh_agent",
                                   join(remote_shell_words(plan.remote_shell), " ")});
    // Open MPI 4.1's daemon on another host dies of SIGSEGV in one start of forty while it writes
    // the machine's topology into shared memory (250 starts without that: none). Processes that are
    // bound to nothing can do without.
    command.insert(command.end(), {"--mca", "rtc_hwloc_vmhole", "none"});
  }
  for (const std::string& variable : plan.variables) {
    command.insert(command.end(), {"-x", variable});
  }
  command.insert(command.end(), {"-n", std::to_string(plan.num_processes), plan.program});
  command.insert(command.end(), plan.arguments.begin(), plan.arguments.end());
  return command;
}

std::map<int, int> pids_under_mpirun(int mpirun_pid) {
  std::map<int, int> pids;
  std::error_code ended;
  std::filesystem::directory_iterator task(fmt::format("/proc/{}/task", mpirun_pid), ended);
  for (; !ended && task != std::filesystem::directory_iterator(); task.increment(ended)) {
    std::ifstream children(task->path() / "children");
    for (int pid = 0; children >> pid;) {
      if (const std::optional<int> process = process_of(pid)) {
        pids[*process] = pid;
      }
    }
  }
  return pids;
}

Error unknown_end_under_mpirun(const ProcessEnd& mpirun) {
  const ErrorCode code = mpirun.value == 2    ? ErrorCode::kInvalidArgument
                         : mpirun.value > 128 ? ErrorCode::kPeerLost
                                              : ErrorCode::kInternal;
  return {code, fmt::format("mpirun (pid {}) ended with status {}; see the output above for which "
                            "process failed and why",
                            mpirun.pid, mpirun.value)};
}

std::vector<ProcessEnd> ends_under_mpirun(const ProcessEnd& mpirun, const JobBoard& board,
                                          const std::vector<int>& pids, int gone) {
  using How = ProcessEnd::How;
  std::vector<ProcessEnd> ends;
  for (int process = 0; process < board.num_processes(); ++process) {
    ProcessEnd end = mpirun;
    end.process = process;
    end.pid = pids.at(static_cast<std::size_t>(process));
    const bool told = board.failure(process) || board.phase(process) == JobPhase::kDone;
    const bool others_fault = gone >= 0 && process != gone;
    if (mpirun.how != How::kRunning && mpirun.how != How::kStopped && (told || others_fault)) {
      end.how = How::kStatus;
      end.value = 0;
    }
    if (process == gone && mpirun.how == How::kStatus) {
      end.ended_by_us = false;  // it was gone before mpirun was told anything
      if (mpirun.value > 128 && !is_drained_status(mpirun.value)) {
        end.how = How::kSignal;
        end.value = mpirun.value - 128;
      }
    }
    ends.push_back(std::move(end));
  }
  return ends;
}

std::optional<JobBoard> open_board(const WorldPlace& place, const GetVariable& get) {
  if (place.board_fd >= 0) {
    return JobBoard::attach(place.board_fd);
  }
  const char* path = get(kBoardPathVariable);
  if (path == nullptr || *path == '\0') {
    return std::nullopt;
  }
  const pid_t parent = ::getppid();
  ::prctl(PR_SET_PDEATHSIG, SIGKILL);
  const int fd = ::open(path, O_RDWR | O_CLOEXEC);
  // An mpirun that ended before the call left this process to another parent.
  if (fd < 0 || ::getppid() != parent) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected the job board of the launcher, found none at {}: the "
                            "launcher has ended, or {} is left over from one; unset it",
                            in_quotes(path), kBoardPathVariable));
  }
  try {
    return JobBoard::attach(fd);
  } catch (const Error&) {
    ::close(fd);
    throw;
  }
}

}  // namespace millrace
