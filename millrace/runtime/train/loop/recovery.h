// Recovery: lets the survivors of a lost process continue, from a snapshot that it has taken in
// their memory or from the last checkpoint.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/runtime/train/loop/active_run.h"
#include "millrace/runtime/train/loop/caller_state.h"
#include "millrace/runtime/train/loop/checkpointer.h"
#include "millrace/runtime/train/loop/step_monitor.h"
#include "millrace/runtime/train/state/replication.h"

namespace millrace {

// The world and the plan of the processes that survived a failure.
struct Survivors {
  World* world = nullptr;  // null: this process is alone
  ResolvedRun run;
  std::string cause;
  std::vector<int> lost{};  // RecoveryEvent::lost_processes
};

// What the owner of the world does when a run recovers.
struct RecoveryHooks {
  // Destroys the failed world and joins the survivors in a new one.
  std::function<Survivors(const Error& failure, const ResolvedRun& run)> regroup;
  // The world that regroup() joined, also if it threw later; null if it joined none.
  std::function<World*()> world;
  // What is left of max_restarts. 0 if a launcher starts all processes again.
  int restarts = 0;
};

class Recovery {
 public:
  Recovery(ActiveRun& active, CallerState& caller_state, Checkpointer& checkpointer,
           StepMonitor& monitor, RecoveryHooks hooks)
      : active_(active),
        caller_state_(caller_state),
        checkpointer_(checkpointer),
        monitor_(monitor),
        hooks_(std::move(hooks)) {}

  // Collective, before a fit() trains on streams. It cannot return to an earlier call, whose data
  // is gone, so under max_restarts this saves a checkpoint.
  void begin_streams(const std::string& run_dir, bool trains);
  // Collective, between single steps; see Trainer::keep_recovery_point().
  int64_t keep_point(const std::string& run_dir, bool renews);

  // Collective. Takes the snapshots that are due; with `all`, those of both kinds.
  void replicate(bool all);
  // Shortens a segment so that it ends at the next snapshot.
  int64_t limit_segment(int64_t steps) const;
  int64_t bytes_sent() const { return replication_.bytes_sent(); }

  bool can_recover_from(const Error& failure) const;
  // Collective over the survivors. Moves the run to their plan and the newest complete snapshot,
  // else to the last checkpoint, and calls `on_restored`. If another process is lost meanwhile, all
  // of this is repeated. Throws if they may use neither.
  void recover(const Error& failure, const std::function<void(const RecoveryEvent&)>& on_restored);

 private:
  bool replicates() const {
    return active_.processes() != nullptr && active_.config().parallel.replicates();
  }
  bool may_restart() const { return restart_dir_ && min_workers_ && hooks_.restarts > 0; }
  RecoveryEvent continue_on(Survivors survivors, const Error& failure);
  void return_to_checkpoint(const std::string& cause);

  ActiveRun& active_;
  CallerState& caller_state_;
  Checkpointer& checkpointer_;
  StepMonitor& monitor_;
  RecoveryHooks hooks_;
  Replication replication_;
  const std::optional<int> min_workers_ =
      active_.config().parallel.min_workers;  // a new plan may lower it
  std::optional<std::string> restart_dir_;    // once it has a checkpoint to return to
  int64_t kept_step_ = 0;                     // of keep_point()'s last checkpoint
  int64_t recovered_at_ = -1;                 // the furthest step before the last recovery
};

}  // namespace millrace
