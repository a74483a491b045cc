// Blocking all-gathers of flat tensors, for a group that has a backend (Group::backend()). They
// return every member's tensor in member order, add to `transfer`, and throw kTimeout or kPeerLost.
#pragma once

#include <ATen/core/Tensor.h>

#include <vector>

#include "millrace/comm/communicator.h"

namespace millrace {

// Up to so many members, layers gather host tensors by messages. These take one round where a ring
// takes several, but connect all pairs.
inline constexpr int kMostPairwiseMembers = 4;

// All members bring the same number of elements. The result has a row for each.
at::Tensor all_gather_even(Group& group, const at::Tensor& own, Transfer& transfer);

// The numbers may differ, and be 0. They are gathered first, on the host.
std::vector<at::Tensor> all_gather_uneven(Group& group, const at::Tensor& own, Transfer& transfer);

}  // namespace millrace
