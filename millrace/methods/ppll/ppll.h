// The schedule of pipelined local learning. Every stage ends in a local loss, so it sends its
// output, runs its backward pass and updates without waiting for a gradient.
//
// Source: Guo et al., "Faster Multi-GPU Training with PPLL: A Pipeline Parallelism Framework
// Leveraging Local Learning", arXiv:2411.12780. Our reconstruction: the queues are bounded by
// acknowledgements. A SEND_B carries no tensor, and says that a minibatch has left the queue.
//
// It is one of special_schedules(), because it cannot run an ordinary model.
#pragma once

#include "millrace/schedule/registry.h"

namespace millrace {

const ScheduleEntry& ppll_schedule();

// Moves each RECV_B of minibatch m to just before the SEND_F of minibatch m + depth, or to the end
// of its list. At most `depth` minibatches are then sent and not yet acknowledged.
void bound_queues(ActionLists& lists, int depth);

}  // namespace millrace
