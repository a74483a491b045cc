// How a TrainingLoop takes snapshots in memory and continues from them after a lost process.
#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/train/loop/training_loop.h"

namespace millrace {
namespace {

bool is_loss_of_a_process(const Error& error) {
  return error.code() == ErrorCode::kPeerLost || error.code() == ErrorCode::kTimeout;
}

}  // namespace

void TrainingLoop::replicate(bool all) {
  const ParallelConfig& parallel = run_.config.parallel;
  for (const bool global : {false, true}) {
    const int64_t interval =
        global ? parallel.global_replication_steps : parallel.chain_replication_steps;
    if (replicates() && interval > 0 && (all || position_.step % interval == 0)) {
      replication_.replicate(*session_, position_, global);
    }
  }
}

// A process that failed with an error of its own, such as a divergence, ends the run.
bool TrainingLoop::can_recover_from(const Error& failure) const {
  return hooks_.regroup && replicates() && is_loss_of_a_process(failure) &&
         is_loss_of_a_process(world_->first_cause().value_or(failure));
}

void TrainingLoop::recover(const Error& failure) {
  Error latest = failure;
  for (int attempts = world_->num_processes();; --attempts) {
    session_.reset();
    try {
      continue_on(hooks_.regroup(latest, run_), failure);
      return;
    } catch (const Error& error) {
      // Another process may be lost while the survivors plan or load. Snapshots are still intact.
      world_ = hooks_.world();
      const bool lost_again = world_ != nullptr && world_->first_cause().has_value();
      if (attempts == 1 || !lost_again || !can_recover_from(error)) {
        throw;
      }
      latest = error;
    }
  }
}

void TrainingLoop::continue_on(Survivors survivors, const Error& failure) {
  const int64_t reached = std::max(reported_step_, position_.step);
  const bool lost_nobody = survivors.run.config.parallel.workers == run_.config.parallel.workers;
  world_ = survivors.world;
  survivors.run.identity = run_.identity;
  run_ = std::move(survivors.run);
  start_session(session_setup(run_, world_));
  // A timeout that comes back at the same step would come back for ever.
  if (session_->all_reduce_or(session_->world().leads() && lost_nobody &&
                              reached <= recovered_at_)) {
    throw Error(failure);
  }
  const std::optional<RunPosition> restored = replication_.restore(*session_);
  if (!restored) {
    throw Error(ErrorCode::kPeerLost,
                fmt::format("{}, and no complete replica of its layers is left; set "
                            "global_replication_steps, or resume from the last checkpoint",
                            survivors.cause));
  }
  if (session_->world().leads()) {
    samples_ -= source_->samples_before(reached) - source_->samples_before(restored->step);
  }
  position_ = *restored;
  plan_step_ = reported_step_ = position_.step;
  recovered_at_ = reached;
  evaluated_at_ = -1;
  saved_at_.reset();
  seal_checkpoints();
  stopped_ = interrupted_ = false;
  reported_first_steps_ = false;
  replan_interval_ =
      std::stoll(session_->world().broadcast(std::to_string(replan_interval_), kPatienceS));
  next_replan_.reset();
  if (run_.config.parallel.replan != "never") {
    next_replan_ = position_.step + in_whole_rounds(Recorder::kFirstSteps);
  }
  callback_.on_recovery({"regroup", survivors.cause, position_.step, reached - position_.step,
                         run_.config.parallel.workers});
  callback_.on_replan(run_.plan);
  callback_.on_note("the plan is now " + describe(run_.plan));
}

}  // namespace millrace
