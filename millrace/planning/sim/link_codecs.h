// Which codec each link between stages gets. The run uses those of its prediction.
#pragma once

#include "millrace/core/profile.h"
#include "millrace/planning/collective/boundary_codec.h"
#include "millrace/planning/sim/simulate.h"

namespace millrace {

// For the links on which `input.lowered` sends messages, whose sizes `input.link_bytes` must give.
// A link's time is its bytes over the lowest bandwidth between two ranks that use it.
LinkCodecs choose_link_codecs(const BoundaryCodec& choice, const SimulationInput& input);

// The profile with each layer's output as large as it is on the slowest link, for cost formulas.
Profile with_encoded_outputs(Profile profile, const BoundaryCodec& choice);

}  // namespace millrace
