// Recovery: takes snapshots in other processes' memory, and continues from them after a process is
// lost.
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <utility>

#include "millrace/train/loop/active_run.h"
#include "millrace/train/loop/step_monitor.h"
#include "millrace/train/state/replication.h"

namespace millrace {

// The world and the plan of the processes that survived a failure.
struct Survivors {
  World* world = nullptr;  // null: this process is alone
  ResolvedRun run;
  std::string cause;
};

// What the owner of the world does when fit() recovers from replicas in memory.
struct RecoveryHooks {
  // Destroys the failed world and joins the survivors in a new one.
  std::function<Survivors(const Error& failure, const ResolvedRun& run)> regroup;
  // The world that regroup() joined, also if it threw later; null if it joined none.
  std::function<World*()> world;
};

class Recovery {
 public:
  Recovery(ActiveRun& active, StepMonitor& monitor, RecoveryHooks hooks)
      : active_(active), monitor_(monitor), hooks_(std::move(hooks)) {}

  // Collective. Takes the snapshots that are due; with `all`, those of both kinds.
  void replicate(bool all);
  // Shortens a segment so that it ends at the next snapshot.
  int64_t limit_segment(int64_t steps) const;
  int64_t bytes_sent() const { return replication_.bytes_sent(); }

  bool can_recover_from(const Error& failure) const;
  // Collective over the survivors. Moves the run to their plan and the newest complete snapshot,
  // and calls `on_restored`. If another process is lost meanwhile, all of this is repeated. Throws
  // if no complete snapshot is left.
  void recover(const Error& failure, const std::function<void(const RecoveryEvent&)>& on_restored);

 private:
  bool replicates() const {
    return active_.processes() != nullptr && active_.config().parallel.replicates();
  }
  RecoveryEvent continue_on(Survivors survivors, const Error& failure);

  ActiveRun& active_;
  StepMonitor& monitor_;
  RecoveryHooks hooks_;
  Replication replication_;
  int64_t recovered_at_ = -1;  // the furthest step before the last recovery
};

}  // namespace millrace
