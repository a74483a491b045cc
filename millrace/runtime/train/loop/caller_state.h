// CallerState: what a checkpoint holds for the trainer's caller: the training stream's state,
// optimizer settings changed during the run, and the caller's own text and tensors.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <string>
#include <utility>

#include "millrace/runtime/checkpoint/writer.h"
#include "millrace/runtime/train/loop/active_run.h"
#include "millrace/runtime/train/state/checkpointing.h"

namespace millrace {

class CallerState {
 public:
  CallerState(ActiveRun& active, RunControl& control, const Callback& callback)
      : active_(active), control_(control), callback_(callback) {}

  // Collective. Also restores RunControl::overrides.
  void restore(const ResumePoint& point);
  // The resumed checkpoint's text and tensors of the caller. Training discards them.
  std::pair<std::string, StateDict> take_user_state() { return std::exchange(user_state_, {}); }
  void offer_user_state(std::string text, StateDict tensors) {
    user_state_ = {std::move(text), std::move(tensors)};
  }
  void discard_user_state() { user_state_ = {}; }

  // In process 0. Adds the stream to the run's identity. After a resume, restores its state, or
  // throws if it cannot continue the checkpoint's epoch.
  void check_stream(BatchStream& stream);
  // While the result lives, the state of `stream` is recorded. It may be null.
  ScopedValue<BatchStream*> follow(BatchStream* stream) { return {stream_, stream}; }
  // Collective, before record(). If each process has its own data, process 0's stream gets the
  // others' positions.
  void gather_positions();
  // In process 0. Adds all but the tensors.
  void record(CheckpointManifest& manifest);

  // Collective. Copies in process 0 what a checkpoint of a run on streams would hold. The result
  // puts it back, during the same fit().
  std::function<void()> back_up();
  // After restore() during fit(): returns its stream to the checkpoint's position.
  void rewind_stream();

  // A checkpoint is unsealed until the next step or call of the trainer. Meanwhile
  // update_unsealed() writes into it what callbacks do to settings and generators.
  struct Unsealed {
    CheckpointManifest recorded;                    // only what record() wrote
    std::function<void(const ManifestEdit&)> edit;  // changes its manifest
  };
  void add_unsealed(const std::string& path, Unsealed checkpoint) {
    unsealed_[path] = std::move(checkpoint);
  }
  void update_unsealed();
  void seal_checkpoints() { unsealed_.clear(); }

 private:
  ActiveRun& active_;
  RunControl& control_;
  const Callback& callback_;
  std::map<std::string, Unsealed> unsealed_;  // by path
  std::pair<std::string, StateDict> user_state_;
  BatchStream* stream_ = nullptr;
  std::string stream_state_;  // as last recorded or restored
  // The resumed checkpoint's identity, until a stream has been compared with it.
  std::optional<RunIdentity> resumed_identity_;
};

}  // namespace millrace
