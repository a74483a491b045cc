// The workers of one script, from their start until they stand by. Used by the supervisor and by
// `doctor --hosts`. Main thread only.
#pragma once

#include <functional>
#include <optional>
#include <vector>

#include "millrace/cli/torch/standby.h"
#include "millrace/launch/plan_workers.h"
#include "millrace/launch/worker_processes.h"

namespace millrace::cli {

class WorkerPool {
 public:
  // Starts the workers of `plan`. `on_wait` is called regularly until they stand by, and may throw.
  WorkerPool(const WorkerPlan& plan, const std::function<void()>& on_wait);
  // For workers that another launcher has started, with this process at `place`.
  WorkerPool(WorldPlace place, const std::function<void()>& on_wait);

  // Why the workers cannot be used. Empty if they stand by.
  const std::vector<HostFault>& faults() const { return faults_; }
  const WorldPlace& place() const { return place_; }
  // Null if a worker failed before all had met.
  StandbyServer* standby() { return standby_ ? &*standby_ : nullptr; }
  // Null under another launcher.
  WorkerProcesses* processes() { return processes_ ? &*processes_ : nullptr; }

  // Tells the workers to end, and waits for those that this process has started.
  void stop();

 private:
  void meet(const std::vector<std::string>& names, const std::function<void()>& on_wait);

  WorldPlace place_;
  std::optional<WorkerProcesses> processes_;
  std::optional<StandbyServer> standby_;
  std::vector<HostFault> faults_;
};

}  // namespace millrace::cli
