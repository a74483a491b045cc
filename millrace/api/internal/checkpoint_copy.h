// Copies a checkpoint from another host's disk to that of process 0, a few megabytes at a time.
#pragma once

#include <string>

#include "millrace/comm/world.h"

namespace millrace::internal {

// Collective. `where` is this process's path to resume from, and `checkpoint` is what process
// `source` has found at its own. Afterwards process 0's `where` leads to the copy, whose path it
// returns. From a run folder, the plan, the metrics and the best checkpoint are copied too. An
// interrupted copy leaves process 0's earlier checkpoint the latest.
std::string copy_checkpoint_to_process_0(World& world, int source, const std::string& where,
                                         const std::string& checkpoint);

}  // namespace millrace::internal
