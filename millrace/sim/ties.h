// Tied weights in predictions. A profile counts a tied weight once, with the layer that owns it.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/core/cluster.h"
#include "millrace/core/plan.h"
#include "millrace/core/profile.h"

namespace millrace {

// Layer `user` uses the weight `name` of layer `owner`.
struct TiedWeight {
  std::string owner;
  std::string name;
  std::string user;
  int64_t bytes = 0;
};

// The profile under this plan. Each other stage that uses a tied weight holds and updates one copy
// of it. Before the update, it and the owner's stage send each other their gradients of the weight,
// which counts as update time in both.
Profile with_tied_copies(Profile profile, const std::vector<TiedWeight>& ties, const Plan& plan,
                         const Cluster& cluster);

}  // namespace millrace
