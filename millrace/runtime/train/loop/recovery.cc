#include "millrace/runtime/train/loop/recovery.h"

#include <fmt/format.h>

#include <algorithm>
#include <optional>

namespace millrace {
namespace {

bool is_loss_of_a_process(const Error& error) {
  return error.code() == ErrorCode::kPeerLost || error.code() == ErrorCode::kTimeout;
}

}  // namespace

void Recovery::begin_streams(const std::string& run_dir, bool trains) {
  replication_.drop_snapshots();
  restart_dir_.reset();
  if (trains && hooks_.restarts > 0 && active_.processes() != nullptr) {
    checkpointer_.save(run_dir);
    restart_dir_ = run_dir;
  }
}

int64_t Recovery::keep_point(const std::string& run_dir, bool renews) {
  const ParallelConfig& parallel = active_.config().parallel;
  const bool all = active_.in_any_process(renews);
  const int64_t step = active_.step();
  if (parallel.max_restarts > 0 && (all || checkpointer_.is_due())) {
    checkpointer_.save_unless_saved(run_dir);
    restart_dir_ = run_dir;
    kept_step_ = step;
  }
  replicate(all);
  int64_t oldest = parallel.max_restarts > 0 ? kept_step_ : step;
  for (const int64_t interval :
       {parallel.chain_replication_steps, parallel.global_replication_steps}) {
    if (interval > 0) {
      oldest = std::min(oldest, step - step % interval);
    }
  }
  return all || active_.processes() == nullptr ? step : oldest;
}

void Recovery::replicate(bool all) {
  const ParallelConfig& parallel = active_.config().parallel;
  for (const bool global : {false, true}) {
    const int64_t interval =
        global ? parallel.global_replication_steps : parallel.chain_replication_steps;
    if (replicates() && interval > 0 && (all || active_.step() % interval == 0)) {
      replication_.replicate(active_.session(), active_.position(), global,
                             caller_state_.back_up());
    }
  }
}

int64_t Recovery::limit_segment(int64_t steps) const {
  const ParallelConfig& parallel = active_.config().parallel;
  for (const int64_t interval :
       {parallel.chain_replication_steps, parallel.global_replication_steps}) {
    if (replicates() && interval > 0) {
      steps = std::min(steps, interval - active_.step() % interval);
    }
  }
  return steps;
}

// A process that failed with an error of its own, such as a divergence, ends the run. A caller's
// update that meets the loss reports an interruption.
bool Recovery::can_recover_from(const Error& failure) const {
  return hooks_.regroup && active_.processes() != nullptr && (replicates() || may_restart()) &&
         (is_loss_of_a_process(failure) || failure.code() == ErrorCode::kInterrupted) &&
         is_loss_of_a_process(active_.processes()->first_cause().value_or(failure));
}

void Recovery::recover(const Error& failure,
                       const std::function<void(const RecoveryEvent&)>& on_restored) {
  Error latest = failure;
  checkpointer_.abandon_save();
  caller_state_.seal_checkpoints();
  for (int attempts = active_.processes()->num_processes();; --attempts) {
    active_.end_session();
    try {
      on_restored(continue_on(hooks_.regroup(latest, active_.run()), failure));
      return;
    } catch (const Error& error) {
      // Another process may be lost while the survivors plan or load. Snapshots are still intact.
      World* world = hooks_.world();
      active_.set_processes(world);
      const bool lost_again = world != nullptr && world->first_cause().has_value();
      if (attempts == 1 || !lost_again || !can_recover_from(error)) {
        throw;
      }
      latest = error;
    }
  }
}

RecoveryEvent Recovery::continue_on(Survivors survivors, const Error& failure) {
  const int64_t reached = std::max(monitor_.reported_step(), active_.step());
  const bool lost_nobody =
      survivors.run.config.parallel.workers == active_.config().parallel.workers;
  active_.set_processes(survivors.world);
  survivors.run.identity = active_.identity();
  active_.set_run(std::move(survivors.run));
  active_.start_session(session_setup(active_.run(), active_.processes()));
  // A timeout that comes back at the same step would come back for ever.
  if (active_.in_any_process(active_.world().leads() && lost_nobody && reached <= recovered_at_)) {
    throw Error(failure);
  }
  const std::optional<RunPosition> restored = replication_.restore(active_.session());
  if (restored) {
    active_.progress().move_to(*restored);
  } else {
    return_to_checkpoint(survivors.cause);
  }
  const int64_t step = active_.step();
  // The sizes of a stream's batches are not kept, so its repeated samples count twice.
  monitor_.continue_here(active_.world().leads() && !active_.streamed()
                             ? active_.source().samples_before(reached) -
                                   active_.source().samples_before(step)
                             : 0);
  recovered_at_ = reached;
  return {restored ? "regroup" : "restart",  survivors.cause, step, reached - step,
          active_.config().parallel.workers, survivors.lost};
}

void Recovery::return_to_checkpoint(const std::string& cause) {
  if (active_.in_any_process(!may_restart())) {
    throw Error(ErrorCode::kPeerLost,
                fmt::format("{}, and no complete replica of its layers is left; set "
                            "global_replication_steps, or resume from the last checkpoint",
                            cause));
  }
  if (active_.config().parallel.workers < min_workers_) {
    throw Error(ErrorCode::kPeerLost, cause + ", and fewer than parallel.min_workers are left");
  }
  const std::optional<ResumePoint> point =
      find_resume_point(active_.processes(), restart_dir_.value_or(""), false);
  if (!point) {
    throw Error(ErrorCode::kPeerLost, cause + ", and the run has no checkpoint");
  }
  checkpointer_.resume(*point);
  caller_state_.rewind_stream();
  --hooks_.restarts;
}

}  // namespace millrace
