// Checkpoints of given tensors, for tests.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/checkpoint/writer.h"
#include "millrace/runtime/train/state/checkpointing.h"

namespace millrace {

inline std::string save_checkpoint(const std::string& dir, CheckpointManifest manifest,
                                   const std::vector<NamedTensor>& tensors, int64_t keep = 0,
                                   bool finite = true) {
  for (const NamedTensor& each : tensors) {
    manifest.tensors.push_back(entry_of(each));
  }
  CheckpointWriter writer(dir, std::move(manifest), keep);
  for (const NamedTensor& each : tensors) {
    writer.write(each.tensor);
  }
  return writer.commit(finite);
}

// Collective. With `with_replicas` false, per-replica state is left out.
inline bool load_checkpoint(const std::string& where, Session& session, bool with_replicas = true) {
  World* world = session.world().spans_processes() ? &session.world() : nullptr;
  ResumePoint point = *find_resume_point(world, where, true);
  if (!with_replicas) {
    point.manifest.replica_tensors.clear();
  }
  return load_session(session, point);
}

}  // namespace millrace
