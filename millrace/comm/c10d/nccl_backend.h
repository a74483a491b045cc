// PyTorch's ProcessGroupNCCL as a device backend. It forms libmillrace_nccl.so, which needs
// libtorch_cuda and is loaded on demand.
#pragma once

#include <c10/util/intrusive_ptr.h>

#include <torch/csrc/distributed/c10d/Store.hpp>

#include "millrace/comm/backend.h"

namespace millrace {

// For a world whose processes share `store`. Throws kUnsupported if no GPU is visible; the result
// throws kInvalidArgument for a place beyond the host's GPUs.
MakeDeviceBackend nccl_backend(const c10::intrusive_ptr<c10d::Store>& store);

// Points to nccl_backend, for dlsym.
extern "C" decltype(&nccl_backend) const millrace_nccl_backend;

}  // namespace millrace
