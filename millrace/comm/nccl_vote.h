// Whether a world whose user named no backend can use NCCL. No process knows that alone: a
// scheduler may show each one a single GPU, which may or may not be the same.
#pragma once

#include <memory>
#include <string>

#include "millrace/comm/control/control_plane.h"
#include "millrace/core/world_place.h"

namespace c10d {
class Store;
}  // namespace c10d

namespace millrace {

// Collective if place.prefers_nccl. Throws what ControlPlane::request() throws.
bool agree_on_nccl(const WorldPlace& place, const std::shared_ptr<ControlPlane>& control,
                   int num_ranks, double timeout_s);

// Collective: whether the GPUs of each host pass the test of device/peer_copies.h, since NCCL
// copies directly too. Each host's first process tries the GPUs that it can open, unless
// NCCL_P2P_DISABLE=1 makes NCCL avoid such copies.
bool all_gpus_copy_directly(const std::shared_ptr<ControlPlane>& control, double timeout_s);

// Collective: whether the processes' UUIDs all differ, and none is empty.
bool all_have_own_gpu(c10d::Store& store, int process, int num_processes, const std::string& uuid);

}  // namespace millrace
