#include "millrace/hosts/supervisor/worker_table.h"

#include <fmt/format.h>

#include <algorithm>
#include <set>

#include "millrace/base/clock.h"
#include "millrace/comm/launch/host_setup.h"
#include "millrace/comm/launch/job_status.h"

namespace millrace {
namespace {

constexpr double kSilentS = 3;  // heartbeats come twice a second
// The time in which a lost worker's ssh may still say how it has ended.
constexpr double kLastWordsS = 2;

void say_continues(const std::string& cause) {
  print_launcher_line(cause + "; the script continues without it");
}

std::string worker_title(const WorkerRecord& worker) {
  return fmt::format("the worker on {} (process {})", worker.host, worker.process);
}

}  // namespace

bool WorkerRecord::is_silent() const { return silence_s() > kSilentS; }

void WorkerTable::add(const std::shared_ptr<WorkerPool>& pool) {
  const std::vector<std::string>& names = pool->standby()->names();
  place_ = pool->place();
  script_host_ = script_host_.empty() ? names.front() : script_host_;
  for (int process = 1; process < std::ssize(names); ++process) {
    const int slot = pool->planned().empty() ? 0 : pool->planned().at(process).local_process;
    workers_.push_back({++last_id_, names[process], slot, pool, process, monotonic_s()});
    if (WorkerProcesses* processes = pool->processes()) {
      processes->set_watched(process, true);
    }
  }
}

bool WorkerTable::has_worker(const std::string& host, int slot) const {
  return std::ranges::any_of(workers_, [&](const WorkerRecord& each) {
    return !each.is_gone() && each.host == host && each.slot == slot;
  });
}

std::vector<std::shared_ptr<WorkerPool>> WorkerTable::pools() const {
  std::vector<std::shared_ptr<WorkerPool>> pools;
  for (const WorkerRecord& worker : workers_) {
    if (pools.empty() || pools.back() != worker.pool) {
      pools.push_back(worker.pool);
    }
  }
  return pools;
}

std::vector<pollfd> WorkerTable::descriptors() const {
  std::vector<pollfd> all;
  for (const std::shared_ptr<WorkerPool>& pool : pools()) {
    if (const WorkerProcesses* processes = pool->processes()) {
      const std::vector<pollfd> own = processes->descriptors();
      all.insert(all.end(), own.begin(), own.end());
    }
  }
  return all;
}

void WorkerTable::watch() {
  for (const std::shared_ptr<WorkerPool>& pool : pools()) {
    report_faults(*pool);
  }
  for (WorkerRecord& worker : workers_) {
    if (!worker.is_gone() && worker.pool->standby()->is_lost(worker.process)) {
      report_standby_loss(worker);
      mark_gone(worker);
    }
    if (!worker.is_gone() && worker.is_admitted) {
      report_silence(worker);
    }
  }
  remove_gone();
}

void WorkerTable::report_faults(WorkerPool& pool) {
  if (pool.processes() == nullptr) {
    return;
  }
  for (const HostFault& fault : pool.processes()->take_faults()) {
    WorkerRecord& worker = *std::ranges::find_if(workers_, [&](const WorkerRecord& each) {
      return each.pool.get() == &pool && each.process == fault.process;
    });
    if (!worker.is_admitted) {
      say_continues(fault.error.message());
    } else if (!(worker.is_joining && on_join_fault_(fault.error)) && !fault.is_consequence) {
      print_launcher_line(fault.error.message());
    }
    mark_gone(worker);
  }
}

// A worker that this process has started, and that has ended, has a fault instead.
void WorkerTable::report_standby_loss(const WorkerRecord& worker) {
  if (worker.is_admitted) {
    return;
  }
  if (worker.pool->standby()->has_fallen_silent(worker.process)) {
    say_continues(worker_title(worker) + " has stopped answering");
  } else if (worker.pool->processes() == nullptr) {
    say_continues(worker_title(worker) + " was lost");
  }
}

void WorkerTable::report_silence(WorkerRecord& worker) const {
  const double silence_s = worker.silence_s();
  if (silence_s < worker.noticed_silence_s) {
    worker.noticed_silence_s = 0;
    print_launcher_line(worker.host + " answers again");
  } else if (silence_s > worker.noticed_silence_s + kNoticeS) {
    worker.noticed_silence_s += kNoticeS;
    print_launcher_line(fmt::format(
        "waiting for {}, last heard {} ago; {}", worker.host, format_duration(silence_s),
        worker.has_only_copy
            ? fmt::format("it has the only copy of trained weights; giving up at {}, or on Ctrl-C",
                          format_duration(limits_.only_copy_s))
            : fmt::format("giving up at {}", format_duration(limits_.usual_s))));
  }
}

void WorkerTable::mark_gone(WorkerRecord& worker) {
  if (!worker.is_gone()) {
    worker.gone_s = monotonic_s();
    worker.pool->standby()->dismiss(worker.process);
    if (WorkerProcesses* processes = worker.pool->processes()) {
      processes->set_watched(worker.process, false);
    }
    on_loss_(worker);
  }
}

void WorkerTable::remove_gone() {
  const double now_s = monotonic_s();
  const auto is_past = [now_s](const WorkerRecord& each) {
    return each.is_gone() && now_s - each.gone_s > kLastWordsS;
  };
  for (const WorkerRecord& worker : workers_) {
    if (is_past(worker) && worker.pool->processes() != nullptr) {
      worker.pool->processes()->kill(worker.process);
    }
  }
  std::erase_if(workers_, is_past);
}

AdmittedWorkers WorkerTable::admit(bool are_newcomers, const SilenceLimits& limits) {
  limits_ = limits;
  watch();
  std::set<std::string> interfaces;
  AdmittedWorkers admitted;
  for (WorkerRecord& worker : workers_) {
    if (!worker.is_admitted &&
        worker.silence_s() > kNoticeS) {  // the script would wait for it in vain
      say_continues(worker_title(worker) + " has stopped answering");
      mark_gone(worker);
    }
    worker.is_joining = !worker.is_admitted && !worker.is_gone();
    if (worker.is_joining) {
      worker.is_admitted = true;
      interfaces.insert(worker.pool->interface());
      admitted.ids.push_back(worker.id);
      admitted.names.push_back(worker.host);
    }
  }
  if (interfaces.empty()) {
    interfaces.insert("127.0.0.1");
  }
  admitted.address = script_address(place_);
  admitted.listener = TcpSocket::listen(interfaces.size() == 1 ? *interfaces.begin() : "",
                                        place_.store_served ? 0 : place_.store_port);
  StandbyAdmission admission{.members = {},
                             .num_processes = 1 + static_cast<int>(admitted.ids.size()),
                             .port = admitted.listener.local_port(),
                             .are_newcomers = are_newcomers,
                             .patience_s = limits.only_copy_s};
  for (const std::shared_ptr<WorkerPool>& pool : pools()) {
    for (const WorkerRecord& worker : workers_) {
      if (worker.is_joining && worker.pool == pool) {
        admission.members.push_back(worker.process);
      }
    }
    if (!admission.members.empty()) {
      if (WorkerProcesses* processes = pool->processes()) {
        processes->show_output();
      }
      pool->standby()->admit(admission);
      admission.first_process += static_cast<int>(std::exchange(admission.members, {}).size());
    }
  }
  return admitted;
}

void WorkerTable::note_only_copies(const std::vector<int64_t>& ids) {
  for (WorkerRecord& worker : workers_) {
    worker.has_only_copy = std::ranges::count(ids, worker.id) > 0;
  }
}

void WorkerTable::drop(const std::vector<int64_t>& ids) {
  for (WorkerRecord& worker : workers_) {
    if (std::ranges::count(ids, worker.id) > 0) {
      mark_gone(worker);
    }
  }
}

void WorkerTable::stop() {
  const std::vector<std::shared_ptr<WorkerPool>> all = pools();
  workers_.clear();
  for (const std::shared_ptr<WorkerPool>& pool : all) {
    pool->dismiss_all();
  }
  for (const std::shared_ptr<WorkerPool>& pool : all) {
    pool->stop();
  }
}

}  // namespace millrace
