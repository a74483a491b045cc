// Times the runtime's SharedUpdate, with the busy ranks as the replicas.
#pragma once

#include <vector>

#include "millrace/runtime/profiler/profile_model.h"

namespace millrace::internal {

// Profile::shared_update_ratio for the measured `layers`. A large model is timed on as many
// parameters as fit in the request's group_bytes. Returns 0 unless there are parameters and several
// busy ranks, each on a CPU core of its own.
double measure_shared_update_ratio(const ProfileRequest& request,
                                   const std::vector<LayerProfile>& layers);

}  // namespace millrace::internal
