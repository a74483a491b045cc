// Saves and loads a session's checkpoints. Every function is collective. Only process 0 needs a
// file system, and no process holds more than its share and a few tensors.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/checkpoint/export.h"
#include "millrace/runtime/train/session.h"

namespace millrace {

// Writes it into `dir` without a copy, and returns its path once it is on disk. See SessionSave.
std::string save_session(Session& session, const Model& model, const TrainConfig& config,
                         const std::string& dir, CheckpointManifest manifest);

// The checkpoint that process 0 found.
struct ResumePoint {
  std::string path;
  CheckpointManifest manifest;
  std::shared_ptr<CheckpointReader> reader;  // null where this process has no copy of it
};

// `where` is a checkpoint, a `checkpoints` folder or a run folder. If it is empty in process 0,
// there is nothing to resume. Another process that finds a different checkpoint there is rejected
// by name if `strict`; otherwise, as when it finds none, it gets its share from process 0.
// `world` is null for one process.
std::optional<ResumePoint> find_resume_point(World* world, const std::string& where, bool strict);

// Loads it into a session of any layout whose tensors it has (check_resume). Returns false if it
// holds per-replica state that this rule or layout cannot use.
bool load_session(Session& session, const ResumePoint& point);

// This process's share of the state on the host, which stays valid after the session is destroyed.
std::vector<StatePiece> take_state(Session& session);
// Loads what the processes offer into a session of any layout. A tensor travels only to the
// processes that hold a part of it and did not offer it. Returns the bytes that all of them sent.
int64_t load_pieces(Session& session, std::vector<StatePiece> offered);

// Process 0 writes the weights with a WeightsExporter. If it cannot, all processes return its
// error, and the session stays usable.
std::optional<Error> export_session(Session& session, const Model& model, const std::string& path,
                                    int64_t max_shard_bytes, const RunIdentity& identity = {});

// Throws Error(kInvalidArgument) if two processes hold different values of one parameter.
void check_equal_weights(Session& session, const Plan& plan);

}  // namespace millrace
