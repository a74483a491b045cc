// Tied weights in predictions. A profile counts a tied weight with every layer that uses it.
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

// The profile under this plan, in which each stage holds and updates a tied weight once. Before the
// update, the owner's stage and every other send each other their gradients of the weight, which
// counts as update time in both.
Profile with_tied_copies(Profile profile, const std::vector<TiedWeight>& ties, const Plan& plan,
                         const Cluster& cluster);

// By stage: the tied weights and their gradients that are in flight without a flush.
std::vector<int64_t> relayed_tie_bytes(const std::vector<TiedWeight>& ties, const Plan& plan);

}  // namespace millrace
