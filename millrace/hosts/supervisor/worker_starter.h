// WorkerStarter: starts the workers that a script lacks. After the first start it keeps trying the
// other hosts that have no worker, and rereads the host file. Main thread only.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "millrace/comm/launch/host_setup.h"
#include "millrace/hosts/supervisor/worker_table.h"

namespace millrace {

struct AbsentHost {
  std::string host;
  std::string problem;  // of the last attempt; may be empty
};

class WorkerStarter {
 public:
  // The arguments are those of plan_workers(), and it throws what that throws.
  WorkerStarter(LaunchOptions options, const std::vector<std::string>& host_lines);

  const PlannedProcess& script() const { return script_; }

  // Sets up all hosts, and starts their workers. If it `needs_all`, it throws the first fault.
  // Otherwise it leaves such hosts for later. `on_wait` is called regularly, with whether it has
  // nothing to say itself, and may throw.
  std::shared_ptr<WorkerPool> start(bool needs_all,
                                    const std::function<void(bool is_quiet)>& on_wait);

  // Returns new workers that stand by, or null. Call it many times a second. It waits only while
  // workers start, and gives those up if `keeps_waiting`, which it calls regularly, returns false.
  std::shared_ptr<WorkerPool> start_missing(const WorkerTable& table,
                                            const std::function<bool()>& keeps_waiting);
  void note_loss(const WorkerRecord& worker);
  bool is_busy() const { return setups_.is_busy(); }
  std::vector<AbsentHost> absent_hosts(const WorkerTable& table) const;

 private:
  struct Retry {
    double due_s = 0;
    int failures = 0;      // of the attempts since it last had a worker
    int early_losses = 0;  // of workers, in a row
    std::string problem{};
  };

  void reread_host_file();
  WorkerPlan missing_workers(const WorkerTable& table) const;
  void note_failure(const std::string& host, const Error& error);
  std::shared_ptr<WorkerPool> start_later(const WorkerPlan& plan,
                                          const std::function<bool()>& keeps_waiting);

  const LaunchOptions options_;
  WorkerPlan wanted_;
  const PlannedProcess script_;
  const std::string secret_;
  HostSetups setups_;
  std::map<std::string, Retry> retries_;  // by host
  std::string host_file_;                 // its bytes, as last read
  double read_s_ = 0;
};

}  // namespace millrace
