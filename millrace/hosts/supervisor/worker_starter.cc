#include "millrace/hosts/supervisor/worker_starter.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <filesystem>
#include <optional>
#include <set>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/file.h"
#include "millrace/base/secure_random.h"
#include "millrace/hosts/supervisor/worker.h"

namespace millrace {
namespace {

constexpr double kRereadS = 2;
// The pause before the next attempt doubles from the first value, up to a limit. It is long for a
// host that keeps losing its worker, because each return interrupts the training.
constexpr double kFirstPauseS = 2;
constexpr double kLongestPauseAfterFailureS = 16;
constexpr double kLongestPauseAfterLossS = 300;
constexpr double kEarlyLossS = 300;  // after the worker's start

double pause_s(int earlier, double longest_s) {
  return std::min(std::ldexp(kFirstPauseS, earlier), longest_s);
}

// Nothing for a pipe, which cannot be read again, and while an editor replaces the file.
std::optional<std::string> host_file_bytes(const std::string& file) {
  std::error_code ignored;
  if (!std::filesystem::is_regular_file(file, ignored)) {
    return std::nullopt;
  }
  try {
    return read_file(file);
  } catch (const Error&) {
    return std::nullopt;
  }
}

}  // namespace

WorkerStarter::WorkerStarter(LaunchOptions options, const std::vector<std::string>& host_lines)
    : options_(std::move(options)),
      wanted_(plan_workers(options_, host_lines, std::getenv)),
      script_(wanted_.processes.front()),
      secret_(random_token()),
      setups_(own_worker()),
      host_file_(host_file_bytes(options_.hosts).value_or("")) {}

std::shared_ptr<WorkerPool> WorkerStarter::start(
    bool needs_all, const std::function<void(bool is_quiet)>& on_wait) {
  WorkerPlan plan = wanted_;
  const auto leave_out = [&](const std::string& host, const Error& error) {
    if (needs_all) {
      throw Error(error);
    }
    note_failure(host, error);
    plan.remove_workers_on(host);
  };
  setups_.complete(
      plan, [&] { on_wait(false); },
      [&](const SetUpHost& failed) { leave_out(failed.host, *failed.fault); });
  while (true) {
    auto pool = std::make_shared<WorkerPool>(plan, secret_, [&] { on_wait(true); });
    if (pool->faults().empty()) {
      return pool;
    }
    pool->stop();
    for (const HostFault& fault : pool->faults()) {
      leave_out(pool->planned().at(fault.process).host, fault.error);
    }
  }
}

void WorkerStarter::note_failure(const std::string& host, const Error& error) {
  Retry& retry = retries_[host];
  if (retry.failures == 0) {
    print_launcher_line(error.message() +
                        "; the script continues without it, and Millrace keeps trying");
  }
  retry.due_s = monotonic_s() + pause_s(retry.failures++, kLongestPauseAfterFailureS);
  retry.problem = error.message();
}

void WorkerStarter::note_loss(const WorkerRecord& worker) {
  Retry& retry = retries_[worker.host];
  if (retry.due_s > monotonic_s()) {
    return;  // it has lost another worker just before
  }
  retry.early_losses = monotonic_s() - worker.started_s < kEarlyLossS ? retry.early_losses + 1 : 1;
  retry.due_s = monotonic_s() + pause_s(retry.early_losses - 1, kLongestPauseAfterLossS);
}

void WorkerStarter::reread_host_file() {
  if (monotonic_s() - read_s_ < kRereadS) {
    return;
  }
  read_s_ = monotonic_s();
  const std::optional<std::string> bytes = host_file_bytes(options_.hosts);
  if (!bytes || bytes->empty() || *bytes == host_file_) {
    return;
  }
  host_file_ = *bytes;
  try {
    wanted_ = plan_workers(options_, {}, std::getenv);
    retries_.clear();
    print_launcher_line(
        options_.hosts +
        " has changed; other machines that it adds will join, and running workers stay");
  } catch (const Error& error) {
    print_launcher_line(fmt::format("{}; the earlier hosts stay", error.what()));
  }
}

WorkerPlan WorkerStarter::missing_workers(const WorkerTable& table) const {
  WorkerPlan plan = wanted_;
  std::erase_if(plan.processes, [&table](const PlannedProcess& each) {
    return !each.is_remote || table.has_worker(each.host, each.local_process);
  });
  plan.processes.insert(plan.processes.begin(), script_);
  return plan;
}

std::vector<AbsentHost> WorkerStarter::absent_hosts(const WorkerTable& table) const {
  std::vector<AbsentHost> absent;
  for (const PlannedProcess& process : missing_workers(table).processes) {
    if (process.is_remote && std::ranges::count(absent, process.host, &AbsentHost::host) == 0) {
      absent.push_back(
          {process.host, retries_.contains(process.host) ? retries_.at(process.host).problem : ""});
    }
  }
  return absent;
}

std::shared_ptr<WorkerPool> WorkerStarter::start_missing(
    const WorkerTable& table, const std::function<bool()>& keeps_waiting) {
  reread_host_file();
  WorkerPlan plan = missing_workers(table);
  std::set<std::string> unready;
  for (const PlannedProcess& process : plan.processes) {
    unready.insert(process.host);
  }
  WorkerPlan due = plan;
  std::erase_if(due.processes, [this](const PlannedProcess& each) {
    return retries_[each.host].due_s > monotonic_s();
  });
  setups_.begin(std::move(due), /*is_late=*/true);
  for (const SetUpHost& done : setups_.advance()) {
    if (done.fault) {
      note_failure(done.host, *done.fault);
    } else {
      done.apply_to(plan);
      unready.erase(done.host);
    }
  }
  for (const std::string& host : unready) {
    plan.remove_workers_on(host);
  }
  return plan.has_remote_hosts() ? start_later(plan, keeps_waiting) : nullptr;
}

std::shared_ptr<WorkerPool> WorkerStarter::start_later(const WorkerPlan& plan,
                                                       const std::function<bool()>& keeps_waiting) {
  std::shared_ptr<WorkerPool> pool;
  try {
    pool = std::make_shared<WorkerPool>(plan, secret_, [&keeps_waiting] {
      if (!keeps_waiting()) {
        throw Error(ErrorCode::kInterrupted, "interrupted while the workers started");
      }
    });
  } catch (const Error& error) {
    for (const PlannedProcess& process : plan.processes) {
      if (process.is_remote && error.code() != ErrorCode::kInterrupted) {
        note_failure(process.host, error);
      }
    }
    return nullptr;
  }
  for (const HostFault& fault : pool->faults()) {
    note_failure(plan.processes.at(fault.process).host, fault.error);
  }
  if (!pool->faults().empty()) {
    return nullptr;
  }
  for (const PlannedProcess& process : plan.processes) {
    retries_[process.host].failures = 0;
    retries_[process.host].problem.clear();
  }
  return pool;
}

}  // namespace millrace
