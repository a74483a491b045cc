// NCCL's all-reduce, as c10d has it, for a wire whose messages Gloo carries. Only built where
// libtorch has CUDA.
#pragma once

#include "millrace/comm/c10d/gloo_wire.h"

namespace millrace {

// Sums go over the GPU number `local_process` of this host, or over the only one; tensors come from
// the host's memory and return there. A reduction's first sum connects. Throws kUnsupported where
// no GPU is seen.
MakeReduction nccl_reductions(int local_process);

}  // namespace millrace
