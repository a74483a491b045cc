// Replica state: what a checkpoint holds beside the state of a run that any layout can load: the
// own weights of replicas where these differ, the state of each replica's optimizer where each
// makes steps of its own, and what exchange rules keep (Rule::keep). Of use only to a run of the
// same rule and layout, which then goes on as the run that was saved would have.
//
// On disk: replicas.json and replicas.safetensors in the checkpoint's folder, or neither where
// there is nothing to keep. Made and taken by Session, written and read by the thread that saves.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/checkpoint/named_tensor.h"

namespace millrace {

inline constexpr const char* kReplicaTensorsFile = "replicas.safetensors";

struct ReplicaState {
  // Rule and options; layers, ranks and processes of the stages: equal where it can be loaded.
  Value layout = Value::map();
  // Flat, by "stage0.replica1.part0/" and "weights", an optimizer's buffer, or "rule/" and what the
  // rule calls it.
  std::vector<NamedTensor> tensors;
};

// Throws kNoSpace or kBadFile.
void write_replica_state(const std::string& folder, const ReplicaState& state);

// Nothing where the folder has none, as checkpoints of older versions. Throws kBadFile.
std::optional<ReplicaState> read_replica_state(const std::string& folder);

}  // namespace millrace
