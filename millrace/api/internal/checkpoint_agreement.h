// Decides which checkpoint the processes of a run resume from, when their hosts share no folder.
//
// Process 0 writes the run folder, but a launcher may give that role to another host at every
// start. So all processes look at their own disks, and the newest checkpoint is copied to process
// 0 if it lacks it. The rest of the trainer then only has to look there. A checkpoint's lineage
// tells an older state of the same run from another run. In Python this happens at the first batch
// (api/launched_world.h); until then, _launch/checkpoint_lookup.py answers a script that reads the
// position.
#pragma once

#include <string>

#include "millrace/comm/world.h"

namespace millrace::internal {

struct AgreedCheckpoint {
  std::string own_path{};  // this process's copy of it; empty if it has none, or there is none
  std::string note{};      // for the user, if it was copied
};

// Collective. `run_dir` and `resume` are this process's TrainerOptions. All throw
// Error(kInvalidArgument) if two checkpoints differ, unless they are of one run and the command
// repeats: with resume = "auto", or in a restart. They also do if only other processes than 0
// resume, and throw kBadFile if a checkpoint that may be the newest cannot be read.
AgreedCheckpoint agree_on_checkpoint(World& world, const std::string& run_dir,
                                     const std::string& resume, bool is_restart);

}  // namespace millrace::internal
