// Repeated passes through one group of layers, while the other ranks of the machine do the same.
#pragma once

#include <span>
#include <vector>

#include "millrace/base/block_pool.h"
#include "millrace/model/layer_groups.h"
#include "millrace/runtime/profiler/profile_model.h"

namespace millrace::internal {

// Fills in the times and the kept and workspace bytes of `layers`, which are those of `group`. The
// request's seconds, limit and progress are this group's. There is a pool per busy rank. `inputs`
// has those of the request's samples, and then those of its fewer samples, if any.
void measure_group(const ProfileRequest& request, const std::vector<int>& group,
                   std::span<const Activations> inputs, std::span<BlockPool> pools,
                   std::span<LayerProfile> layers);

}  // namespace millrace::internal
