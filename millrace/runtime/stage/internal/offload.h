// The operation `offload`: moves a microbatch's saved tensors out of the stage's memory until its
// next pass. Those of a GPU go to host memory, and those of the CPU to a temporary file.
#pragma once

#include "millrace/runtime/operations.h"

namespace millrace::internal {

OperationCleanup offload_saved(const OperationCall& call);

}  // namespace millrace::internal
