// The wire over c10d's Gloo: TCP between the processes of a world, on CPUs. Process 0 is connected
// to the first few others from the start. Other pairs connect when one first sends a tensor to the
// other. What process 0 exchanges with all takes the control connections (control_frames.h).
#pragma once

#include <functional>
#include <memory>
#include <string>

#include "millrace/comm/c10d/store.h"
#include "millrace/comm/wire.h"

namespace millrace {

// Makes a reduction of member `index` of `size` processes, who alone meet at this store.
using MakeReduction = std::function<std::unique_ptr<NativeReduction>(
    c10::intrusive_ptr<c10d::Store> store, int index, int size)>;

// The wire of the current generation of `control`, which it keeps alive until it closes. Blocks
// until this process's first connections are made. `make_reduction`: for Wire::native(), where that
// is NCCL's. Throws kTimeout after `timeout_s`, and kPeerLost if a process is lost meanwhile.
std::unique_ptr<Wire> join_gloo(std::shared_ptr<ControlPlane> control, double timeout_s,
                                MakeReduction make_reduction = {});

}  // namespace millrace
