// What the ranks of a placed plan send to each other. Pure functions.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/sim/simulate.h"

namespace millrace {

// Returns the bytes that each rank's stages send in a call. `profile` is that of a whole minibatch.
std::vector<double> sent_bytes_by_rank(const Plan& plan, const Profile& profile,
                                       const LinkCodecs& codecs);

// Returns for each layer the compression ratio of the link that leads to it, or 1.
std::vector<int64_t> link_ratios_by_layer(const Plan& plan, const LinkCodecs& codecs);

}  // namespace millrace
