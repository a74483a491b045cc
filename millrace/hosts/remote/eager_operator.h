// Runs one of the script's operators on a worker's tensors, through libtorch's dispatcher.
#pragma once

#include "millrace/hosts/remote/commands.h"
#include "millrace/hosts/remote/tensor_store.h"

namespace millrace::remote {

// Returns the answer: null if the command names its outputs, and else the list of their TensorRefs.
// libtorch's exceptions pass through.
Value run_eager_operator(const RunOperator& command, at::Device device, TensorStore& store);

}  // namespace millrace::remote
