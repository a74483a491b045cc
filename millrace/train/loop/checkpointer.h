// Checkpointer: decides when a run saves, writes its manifests, and resumes from them.
// train/state/checkpointing.h moves the tensors.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "millrace/train/loop/active_run.h"
#include "millrace/train/loop/call_relay.h"
#include "millrace/train/loop/caller_state.h"

namespace millrace {

class Checkpointer {
 public:
  Checkpointer(ActiveRun& active, const RunControl& control, const Callback& callback,
               CallerState& caller_state, CallRelay& relay)
      : active_(active),
        control_(control),
        callback_(callback),
        caller_state_(caller_state),
        relay_(relay) {}

  // Collective. Loads the checkpoint and moves the run to its position. Returns notes for the user.
  std::vector<std::string> resume(const ResumePoint& point);

  // These are collective, and write below `run_dir`. `is_extra`: that is not the run's own folder.
  void save(const std::string& run_dir, bool is_extra = false);
  void save_unless_saved(const std::string& run_dir);
  // A RecoverableError while saving becomes a note.
  void save_after_failure(const std::string& run_dir);

  // Collective: whether checkpoint_every_steps or checkpoint_every_s asks for a checkpoint now.
  bool is_due() const;
  // Whether checkpoint_every_s has passed. False outside process 0.
  bool save_time_has_come() const;
  void restart_timer();

  // After the state has changed without a step, the last checkpoint no longer counts.
  void forget_last() { saved_at_.reset(); }
  bool has_last() const { return saved_at_.has_value(); }

 private:
  ActiveRun& active_;
  const RunControl& control_;
  const Callback& callback_;
  CallerState& caller_state_;
  CallRelay& relay_;
  std::string saved_in_;  // the checkpoint that holds the state at `saved_at_`
  std::optional<RunPosition> saved_at_;
  double saved_s_ = 0;  // when the timer was restarted
};

}  // namespace millrace
