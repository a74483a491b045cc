// Checkpointer: decides when a run saves, writes its manifests, and resumes from them.
// train/state moves the tensors. At most one save is pending, the same in all processes.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/runtime/train/loop/active_run.h"
#include "millrace/runtime/train/loop/call_relay.h"
#include "millrace/runtime/train/loop/caller_state.h"
#include "millrace/runtime/train/state/lineage.h"
#include "millrace/runtime/train/state/session_save.h"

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
  // When they return, the checkpoint is on disk and no save is pending.
  void save(const std::string& run_dir, bool is_extra = false);
  void save_unless_saved(const std::string& run_dir);
  // A RecoverableError while saving becomes a note.
  void save_after_failure(const std::string& run_dir);

  // As save_unless_saved(), but the save may go on in the background. It is then pending.
  void start_save(const std::string& run_dir);
  // Collective. Waits for the pending save, if there is one, and throws if it has failed.
  void finish_save();
  // Not collective. Calls on_checkpoint if the pending save has reached the disk meanwhile.
  void report_saved();
  // For all survivors of a lost process, in place of finish_save(). Implies forget_last().
  void abandon_save();

  // Collective: whether checkpoint_every_steps or save_time_has_come() asks for a checkpoint now.
  bool is_due() const;
  // Whether checkpoint_every_s has passed, or the pending save has failed, which the next one
  // reports. False outside process 0.
  bool save_time_has_come() const;
  void restart_timer();

  // After the state has changed without a step, the last checkpoint no longer counts.
  void forget_last() { saved_at_.reset(); }
  bool has_last() const { return saved_at_.has_value(); }

 private:
  enum class SaveKind { kBlocking, kExtra, kPeriodic };

  bool is_saved_in(const std::string& run_dir) const;
  CheckpointManifest manifest_with(const CheckpointManifest& recorded) const;
  bool allows_background() const;
  void write(const std::string& run_dir, SaveKind kind);
  void edit_saved(const std::string& path, const ManifestEdit& edit);

  ActiveRun& active_;
  const RunControl& control_;
  const Callback& callback_;
  CallerState& caller_state_;
  CallRelay& relay_;
  std::string lineage_ = new_lineage();  // only process 0's is stored
  std::string saved_in_;                 // the checkpoint that holds the state at `saved_at_`
  std::optional<RunPosition> saved_at_;
  double saved_s_ = 0;  // when the timer was restarted
  std::shared_ptr<HostCopies> copies_ = std::make_shared<HostCopies>();
  std::unique_ptr<SessionSave> pending_;
  bool reported_ = false;  // whether on_checkpoint was called for it
  std::string last_note_;
};

}  // namespace millrace
