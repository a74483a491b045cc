// The checks of [parallel] boundary_codec that core/constraints cannot express.
#pragma once

#include "millrace/core/run_config.h"

namespace millrace {

// Throws an Error whose key is "parallel.boundary_codec".
void check_boundary_codec(const RunConfig& config);

}  // namespace millrace
