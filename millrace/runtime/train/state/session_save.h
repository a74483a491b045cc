// SessionSave: one checkpoint on its way from a StepBackend to the disk.
//
// If all processes can write to process 0's folder, each writes its share of the state there. It
// streams from the session's memory, or takes a copy that its own thread writes while training goes
// on. Otherwise process 0 receives the tensors, a few at a time, and writes them while the others
// wait. Process 0 commits the manifest last. The thread uses neither the session nor the world.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "millrace/runtime/checkpoint/host_copies.h"
#include "millrace/runtime/checkpoint/part_files.h"
#include "millrace/runtime/checkpoint/writer.h"
#include "millrace/runtime/stage/failure.h"
#include "millrace/runtime/train/steps/session_steps.h"

namespace millrace {

// Only process 0's values count, except for `may_copy`, `memory` and the manifest's step.
struct SaveRequest {
  std::string dir;
  CheckpointManifest manifest;  // without tensors and aliases
  StateDict user_tensors{};
  // Called by all processes at once, with the size of their copies. The save runs in the background
  // if it returns true in all. Unset: it does not.
  std::function<bool(int64_t bytes)> may_copy{};
  // For the copies. Saves that follow each other should share it.
  std::shared_ptr<HostCopies> memory = std::make_shared<HostCopies>();
};

class SessionSave {
 public:
  // Collective, between segments. Afterwards the session may change or end. Throws as finish().
  SessionSave(const StepBackend& backend, const Model& model, const TrainConfig& config,
              SaveRequest request);
  SessionSave(Session& session, const Model& model, const TrainConfig& config, SaveRequest request)
      : SessionSave(SessionSteps(session), model, config, std::move(request)) {}
  // Without finish(), as when the run fails, a background save still writes its file. Process 0
  // commits if the others are done soon after, and otherwise removes the files.
  ~SessionSave();
  SessionSave(const SessionSave&) = delete;
  SessionSave& operator=(const SessionSave&) = delete;

  // Collective, at most once. Returns when the checkpoint is on disk, however long that takes.
  // Otherwise all processes throw the same error: a RecoverableError if the session recovers().
  // Unless config.on_nonfinite is "continue", a state that is not finite is Error(kDiverged).
  void finish(World& world);

  const std::string& path() const { return path_; }
  int64_t step() const { return step_; }
  bool is_in_background() const { return in_background_; }
  // Why process 0 writes alone, if there are several. For the user.
  const std::string& note() const { return note_; }

  // These are for process 0, and need no finish().
  bool is_committed() const { return committed_; }
  bool has_failed() const { return failures_.first().has_value(); }
  void edit_manifest(const ManifestEdit& edit) { writer_->edit(edit); }

 private:
  enum class Ending { kNone, kFinished, kAbandoned };

  void find_shared_folder(World& world);
  void use_single_writer(const std::string& reason);
  void take_own_part(World& world, const std::vector<StatePiece>& pieces,
                     const SaveRequest& request);
  void take_whole_state(World& world, std::vector<StatePiece> pieces, const SaveRequest& request);
  void choose_background(World& world, const std::vector<TensorEntry>& own,
                         const SaveRequest& request);
  void take(const TensorEntry& whole, const at::Tensor& values);
  void write(const NamedTensor& item);
  void finish_files();
  void run_in_background();
  void commit_when_complete(double grace_s);
  void commit(const std::vector<std::string>& receipts);
  // Logs an exception. Does nothing after an earlier one.
  void attempt(const std::function<void()>& work);
  void throw_any_failure(World& world) const;

  const int64_t step_;
  const bool recovers_;
  const bool requires_finite_;
  std::set<std::string> parameters_;
  std::string path_;
  std::string note_;
  bool in_background_ = false;
  std::optional<CheckpointWriter> writer_;  // in process 0
  std::optional<PartFiles> parts_;          // unless process 0 writes alone

  // Only the thread uses these while it runs.
  std::optional<SafetensorsWriter> own_part_;
  const std::shared_ptr<HostCopies> memory_;
  std::vector<NamedTensor> copies_;
  StateDict user_tensors_;
  StateDict data_tensors_;
  int64_t bytes_written_ = 0;
  bool finite_ = true;
  std::string own_pieces_;  // describe_pieces() of the own part
  std::string receipt_;     // these two, and the checksums of the own part

  FailureLog failures_;
  std::atomic<bool> committed_{false};
  std::atomic<Ending> ending_{Ending::kNone};
  std::thread thread_;
};

}  // namespace millrace
