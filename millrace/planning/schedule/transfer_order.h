// The order in which ranks post a step's pipeline messages, for backends such as NCCL that match
// messages by order and block until both ends have posted. Pure functions.
//
// The lists are played in time slots. The sends of one moment form a round, and each rank posts its
// send and receives of a round as one group. Rounds and the replicas' collectives thus have one
// order on all ranks, so the earliest unfinished one can always complete, whatever the real timing.
#pragma once

#include <cstddef>
#include <vector>

#include "millrace/core/plan.h"
#include "millrace/core/schedule.h"

namespace millrace {

// Actions are given by their index in the rank's list.
struct TransferGroup {
  std::size_t position = 0;             // the group is posted when this action is next
  bool sends = false;                   // that action is a SEND, and belongs to the group
  std::vector<std::size_t> receives{};  // RECVs, none before `position`; at most one per peer
  bool operator==(const TransferGroup&) const = default;
};

using TransferOrder = std::vector<std::vector<TransferGroup>>;  // by rank, in posting order

// Every SEND and RECV is in one group. The result is empty, and messages are matched by tag, if the
// schedule has one stage, has no flush, exchanges halos, mixes tensor-parallel degrees, or
// deadlocks even when no send blocks.
TransferOrder order_transfers(const LoweredSchedule& lowered);

// Whether that order covers all tensors that the plan's ranks exchange in training, apart from the
// gradients of tied weights. If not, such a backend has to negotiate its order at run time.
bool has_fixed_order(const Plan& plan, const Schedule& schedule);

}  // namespace millrace
