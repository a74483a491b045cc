// What connects the control plane with c10d's stores: its own key-value store as Gloo and NCCL
// expect one, and the store of torchrun's agent.
#pragma once

#include <c10/util/intrusive_ptr.h>

#include <cstdint>
#include <memory>
#include <string>
#include <torch/csrc/distributed/c10d/Store.hpp>

#include "millrace/comm/control/control_plane.h"

namespace millrace {

// The keys under `name` in one generation's store. Any number of threads may wait in it at once. It
// does not keep `control` alive, and throws what ControlPlane::request() throws.
c10::intrusive_ptr<c10d::Store> group_store(std::weak_ptr<ControlPlane> control,
                                            uint32_t generation, const std::string& name,
                                            double timeout_s);

// Where a launcher serves a store at the place's port, process 0 listens at another one. Sets
// `options` to publish and find that port in the launcher's store. Throws kTimeout if the store
// cannot be reached; the functions in `options` throw kPeerLost if it is lost.
void use_launcher_store(const WorldPlace& place, double timeout_s, RendezvousOptions& options);

}  // namespace millrace
