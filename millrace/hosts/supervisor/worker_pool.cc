#include "millrace/hosts/supervisor/worker_pool.h"

#include <fmt/format.h>

#include <utility>

#include "millrace/comm/launch/threads.h"

namespace millrace {
namespace {

// Returns a fault for each process that has not connected. If all have, it cannot tell which of
// them then stalled, and names all.
std::vector<HostFault> start_timeout_faults(WorkerProcesses& processes,
                                            const std::vector<std::string>& names, int port) {
  std::vector<HostFault> faults = processes.take_faults();
  std::erase_if(faults, [](const HostFault& fault) { return fault.is_consequence; });
  if (!faults.empty()) {
    return faults;
  }
  for (int process = 1; process < std::ssize(names); ++process) {
    faults.push_back(
        {process, Error(ErrorCode::kTimeout,
                        fmt::format("the worker on {} (process {}) reached port {}, but not all "
                                    "workers joined in time; if one is slow, raise {}",
                                    names[process], process, port, kJoinTimeoutVariable))});
  }
  return faults;
}

}  // namespace

WorkerPool::WorkerPool(const WorkerPlan& plan, const std::string& secret,
                       const std::function<void()>& on_wait)
    : planned_(plan.processes), interface_(interface_in_use(plan)) {
  const TcpSocket listener = TcpSocket::listen(interface_, plan.port);
  place_.num_processes = static_cast<int>(plan.processes.size());
  place_.engine = "gloo";
  place_.store_host = interface_.empty() ? plan.address : interface_;
  place_.store_port = listener.local_port();
  place_.job_id = random_launch_id();
  place_.started_by = "millrace";
  place_.secret = secret;
  place_.join_timeout_s = plan.start_s;
  place_.listener_fd = listener.fd();
  set_thread_variables();
  processes_.emplace(plan, place_);
  std::vector<std::string> names;
  for (const PlannedProcess& process : plan.processes) {
    names.push_back(process.host);
  }
  meet(names, on_wait);
  place_.listener_fd = -1;
  place_.store_port = plan.port;
}

WorkerPool::WorkerPool(WorldPlace place, const std::function<void()>& on_wait)
    : place_(std::move(place)), interface_(is_on_one_host(place_) ? script_address(place_) : "") {
  meet({}, on_wait);
}

void WorkerPool::meet(const std::vector<std::string>& names, const std::function<void()>& on_wait) {
  try {
    standby_.emplace(place_, names, [this, on_wait] {
      on_wait();
      if (processes_) {
        faults_ = processes_->take_faults();
      }
      if (!faults_.empty()) {
        throw Error(faults_.front().error);
      }
    });
    has_met_ = true;
    faults_ = standby_->faults();
  } catch (const Error& error) {
    if (faults_.empty() && processes_ && error.code() == ErrorCode::kTimeout) {
      faults_ = start_timeout_faults(*processes_, names, place_.store_port);
    }
    if (faults_.empty()) {
      throw;
    }
  }
}

void WorkerPool::stop() {
  constexpr double kGraceS = 1;
  dismiss_all();
  if (processes_) {
    processes_->stop(has_met_ ? kGraceS : 0);
  }
}

}  // namespace millrace
