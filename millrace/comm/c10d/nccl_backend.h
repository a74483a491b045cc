// The device backend on NCCL. Built only with MILLRACE_CUDA.
//
// It calls NCCL itself, not c10d's process group, whose watchdog has its own deadline and ends the
// process on an error. Communicators are non-blocking, so every wait can be given up.
#pragma once

#include <c10/util/intrusive_ptr.h>

#include <torch/csrc/distributed/c10d/Store.hpp>

#include "millrace/comm/device_backend.h"

namespace millrace {

// For `process` of a world whose processes share `store`. A set of processes connects in its first
// operation. Throws kUnsupported if no GPU is visible; the result throws kInvalidArgument for a
// place beyond the host's GPUs.
MakeDeviceBackend nccl_backend(c10::intrusive_ptr<c10d::Store> store, int process);

}  // namespace millrace
