// Chooses how each layer is divided within a tensor-parallel group. Deterministic.
#pragma once

#include <optional>

#include "millrace/core/cluster.h"
#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "millrace/methods/flexflow/soap_search.h"

namespace millrace::internal {

// A plan of one stage whose replicas have `parts` ranks each, with layer_splits and objective_s.
// Nothing if it is best to split no layer, or if the group is too large to search.
std::optional<Plan> search_layer_splits(const Profile& profile, const Cluster& cluster, int workers,
                                        int parts, const SearchLimits& limits);

}  // namespace millrace::internal
