// The checks between [train.local] and [parallel].
#pragma once

#include "millrace/core/run_config.h"

namespace millrace {

// Throws an Error whose key is "table.key". `states_plan`: whether [parallel] has the key `plan`.
void check_local_run(const RunConfig& config, bool states_plan);

}  // namespace millrace
