// Halo exchanges: what the replicas of a graph network's stage send each other about the nodes at
// their partitions' boundaries. Each action addresses all other replicas of its stage, and belongs
// to the chunk of its own microbatch. Where the receives stand decides how old the rows are.
//
//   blocking:  [RECV_F] SEND_HF RECV_HF F ... B SEND_HB RECV_HB [SEND_B]
//   delayed:   [RECV_F] SEND_HF F ... B SEND_HB [SEND_B] ... RECV_HF RECV_HB REDUCE
//
// Delayed receives follow the rank's last backward, so the passes use the previous step's rows
// while this step's are under way, and no message outlives its step. Evaluation always blocks.
//
// Source: Wan et al., "PipeGCN: Efficient Full-Graph Training of Graph Convolutional Networks with
// Pipelined Feature Communication", ICLR 2022, section 3.
#pragma once

#include <cstdint>

#include "millrace/core/schedule.h"

namespace millrace {

bool exchanges_halo(const LoweredSchedule& lowered, int stage);
bool delays_halo_receives(const LoweredSchedule& lowered);

// The microbatch that `replica` of `stage` runs for the same step and chunk number as `microbatch`.
int64_t halo_peer_microbatch(const LoweredSchedule& lowered, int stage, int64_t microbatch,
                             int replica);

// Inserts the actions into all lists; changes nothing without a full-graph method.
void add_halo_exchanges(LoweredSchedule& lowered);

}  // namespace millrace
