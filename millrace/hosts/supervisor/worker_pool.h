// Workers that are started together, from their start until they stand by. Used by the supervisor
// and by `doctor --hosts`. Main thread only.
#pragma once

#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/launch/plan_workers.h"
#include "millrace/comm/launch/worker_processes.h"
#include "millrace/hosts/supervisor/standby.h"

namespace millrace {

class WorkerPool {
 public:
  // Starts the workers of `plan`, whose hosts are set up. `on_wait` is called regularly until they
  // stand by, and may throw.
  WorkerPool(const WorkerPlan& plan, const std::string& secret,
             const std::function<void()>& on_wait);
  // For workers that another launcher has started, with this process at `place`.
  WorkerPool(WorldPlace place, const std::function<void()>& on_wait);

  // Why the workers cannot be used. Empty if they stand by.
  const std::vector<HostFault>& faults() const { return faults_; }
  const WorldPlace& place() const { return place_; }
  // By process; empty under another launcher.
  const std::vector<PlannedProcess>& planned() const { return planned_; }
  // The address at which this process listens for the workers. Empty: all of its addresses.
  const std::string& interface() const { return interface_; }
  // Null if a worker failed before all had met.
  StandbyServer* standby() { return standby_ ? &*standby_ : nullptr; }
  // Null under another launcher.
  WorkerProcesses* processes() { return processes_ ? &*processes_ : nullptr; }

  // Tells the workers to end.
  void dismiss_all() { standby_.reset(); }
  // The same, and waits for those that this process has started.
  void stop();

 private:
  void meet(const std::vector<std::string>& names, const std::function<void()>& on_wait);

  std::vector<PlannedProcess> planned_;
  WorldPlace place_;
  std::string interface_;
  bool has_met_ = false;
  std::optional<WorkerProcesses> processes_;
  std::optional<StandbyServer> standby_;
  std::vector<HostFault> faults_;
};

}  // namespace millrace
