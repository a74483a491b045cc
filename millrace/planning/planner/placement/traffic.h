// The compression of a placed plan's links. Pure functions.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/planning/sim/simulate.h"

namespace millrace {

// Returns for each layer the compression ratio of the link that leads to it, or 1.
std::vector<int64_t> link_ratios_by_layer(const Plan& plan, const LinkCodecs& codecs);

}  // namespace millrace
