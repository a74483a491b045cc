// Whether a run should copy its state to host memory, to write a checkpoint in the background.
#pragma once

#include <cstdint>

#include "millrace/comm/world.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace {

// Collective; the answer is for this process, whose copy would take `bytes`. The copy may take half
// of the process's share of free host memory. On the CPU it must also fit into half of what the
// plan leaves of the ranks' memory limits. Unless train.checkpoint_in_background is set, a small
// checkpoint is not worth it. `kept_bytes` remain from the last copy, and count as free.
bool should_copy_state(const ResolvedRun& run, World& world, int64_t bytes, int64_t kept_bytes = 0);

// Adds the copies to run.plan.memory, if the run is on the CPU and is expected to make them. It
// assumes that a stage's ranks divide its state, as equal replicas do in a shared folder.
void predict_state_copies(ResolvedRun& run);

}  // namespace millrace
