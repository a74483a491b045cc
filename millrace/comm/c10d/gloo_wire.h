// The wire over c10d's Gloo: TCP between the processes of a world, on CPUs. Process 0 is connected
// to a few others from the start. Other pairs connect when one first sends a tensor to the
// other. What process 0 exchanges with all takes the control connections (control_frames.h).
//
// Frames between hosts are sealed (sealed_frames.h). Gloo's own collectives cannot be, so such a
// wire offers none, unless it serves `beside_nccl`, whose collectives are not encrypted either.
#pragma once

#include <memory>
#include <string>

#include "millrace/comm/c10d/store.h"
#include "millrace/comm/wire.h"

namespace millrace {

// The wire of the current generation of `control`, which it keeps alive until it closes. Blocks
// until this process's first connections are made. Throws kTimeout after `timeout_s`, and kPeerLost
// if a process is lost meanwhile.
std::unique_ptr<Wire> join_gloo(std::shared_ptr<ControlPlane> control, double timeout_s,
                                bool beside_nccl = false);

}  // namespace millrace
