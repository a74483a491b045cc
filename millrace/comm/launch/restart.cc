#include "millrace/comm/launch/restart.h"

#include <fmt/format.h>

#include <algorithm>
#include <set>

namespace millrace {

RestartPolicy restart_policy(const ParallelConfig& parallel) {
  return {.max_restarts = parallel.max_restarts,
          .min_workers = parallel.min_workers,
          .survivors_regroup = parallel.replicates(),
          .frozen_s = parallel.timeout_s};
}

bool is_lost(const ProcessEnd& end) {
  const bool rejected_input = end.how == ProcessEnd::How::kStatus && end.value == 2;
  return !end.failure && !rejected_input &&
         (end.how == ProcessEnd::How::kStopped || (ended_badly(end) && !end.ended_by_us));
}

bool is_recoverable(const Error& cause, const std::vector<ProcessEnd>& ends) {
  if (cause.code() == ErrorCode::kPeerLost || cause.code() == ErrorCode::kTimeout) {
    return true;
  }
  // An exit status without a report is a crash, unless the program had finished training.
  return cause.code() == ErrorCode::kInternal &&
         std::none_of(ends.begin(), ends.end(), reported_own_error) &&
         std::any_of(ends.begin(), ends.end(), [](const ProcessEnd& end) {
           return is_lost(end) && end.phase != JobPhase::kDone;
         });
}

std::vector<int> lost_processes(const std::vector<ProcessEnd>& ends) {
  std::vector<int> lost;
  std::vector<int> unresponsive;
  for (const ProcessEnd& end : ends) {
    if (is_lost(end)) {
      lost.push_back(end.process);
    } else if (end.by_ssh && end.ended_by_us && !end.failure) {
      unresponsive.push_back(end.process);
    }
  }
  return lost.empty() ? unresponsive : lost;
}

LaunchPlan without_processes(const LaunchPlan& plan, const std::vector<int>& lost) {
  LaunchPlan next = plan;
  if (!plan.restart.min_workers || static_cast<int>(lost.size()) == plan.num_processes) {
    return next;
  }
  std::set<int> dropped;
  for (const int process : lost) {
    const auto workers =
        static_cast<int>(ranks_of_process(plan.num_workers, plan.num_processes, process).size());
    if (next.num_workers - workers >= *plan.restart.min_workers) {
      next.num_workers -= workers;
      --next.num_processes;
      dropped.insert(process);
    }
  }
  if (plan.hosts.empty() || dropped.empty()) {
    return next;
  }
  next.hosts.clear();
  const std::vector<HostPlace> places = place_on_hosts(plan.hosts, plan.num_processes);
  for (int process = 0; process < plan.num_processes; ++process) {
    if (dropped.contains(process)) {
      continue;
    }
    const std::string& host = places[process].host;
    if (next.hosts.empty() || next.hosts.back().name != host) {
      next.hosts.push_back({host, 0});
    }
    ++next.hosts.back().slots;
  }
  return next;
}

int restarts_without_launcher(const WorldPlace& place, const ParallelConfig& parallel) {
  const bool launcher_restarts = place.started_by == "millrace" || place.started_by == "torchrun";
  return launcher_restarts ? 0 : parallel.max_restarts - place.attempt.restarts;
}

std::string foreign_launcher_note(const WorldPlace& place, const ParallelConfig& parallel) {
  if (parallel.max_restarts == 0 || place.num_processes == 1 || place.process != 0 ||
      place.started_by == "millrace") {
    return "";
  }
  const char* restarts = "repeat the command";
  if (place.started_by == "torchrun") {
    restarts = "use `torchrun --max-restarts N`";
  } else if (place.started_by == "slurm") {
    restarts = "use `sbatch --requeue` or repeat `srun`";
  }
  return fmt::format(
      "parallel.max_restarts has no effect, because Millrace did not start these processes; to "
      "continue after a failure, {} with `--resume auto --run-dir DIR`",
      restarts);
}

}  // namespace millrace
