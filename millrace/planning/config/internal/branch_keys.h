// The keys of [parallel] that go with branch parallelism. Private to config.
#pragma once

#include "millrace/base/document.h"
#include "millrace/core/run_config.h"

namespace millrace::internal {

// Sets the schedule that the planner implies. Throws Error(kInvalidArgument) at a key that
// contradicts branch parallelism. `root` reads the whole document.
void settle_branch_keys(Reader& root, ParallelConfig& parallel);

}  // namespace millrace::internal
