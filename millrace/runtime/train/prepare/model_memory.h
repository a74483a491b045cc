// The memory that a model sizes itself for (ModelRequest::memory_bytes). A model may take its
// batch size, step size and preconditioner from it, so it is one number for all processes of a run
// and for every resumed part of it.
#pragma once

#include <cstdint>
#include <optional>

#include "millrace/comm/world.h"
#include "millrace/core/checkpoint.h"
#include "millrace/runtime/train/workload.h"

namespace millrace {

// Collective: parallel.memory_bytes, or else the least `host_bytes` of all processes. `world` is
// null for one process.
int64_t agree_on_model_memory(const RunConfig& config, double host_bytes, World* world);

// load_workload(), with the model sized for `memory_bytes`.
Workload load_sized_workload(RunConfig config, int64_t memory_bytes);

// Checkpoints carry the number in their identity.
void record_model_memory(int64_t memory_bytes, RunIdentity& identity);
std::optional<int64_t> recorded_model_memory(const RunIdentity& identity);

}  // namespace millrace
