// Halo exchanges: where each replica of a stage owns some rows of the input and also reads rows of
// the others, they send each other those rows and their gradients. The first stage has its rows
// from the data. Each action addresses all other replicas of its stage, and belongs to the chunk of
// its own microbatch. Where the receives stand decides how old the rows are.
//
//   blocking:  [RECV_F] SEND_HF RECV_HF F ... B SEND_HB RECV_HB [SEND_B]
//   delayed:   [RECV_F] SEND_HF F ... B SEND_HB [SEND_B] ... RECV_HF RECV_HB REDUCE
//
// Delayed receives follow the rank's last backward, so the passes use the previous step's rows
// while this step's are under way, and no message outlives its step. Evaluation always blocks.
#pragma once

#include <cstdint>

#include "millrace/core/schedule.h"

namespace millrace {

bool exchanges_halo(const LoweredSchedule& lowered, int stage);
bool delays_halo_receives(const LoweredSchedule& lowered);

// The microbatch that `replica` of `stage` runs for the same step and chunk number as `microbatch`.
int64_t halo_peer_microbatch(const LoweredSchedule& lowered, int stage, int64_t microbatch,
                             int replica);

// Inserts the actions into all lists; changes nothing under HaloMode::kNothing.
void add_halo_exchanges(LoweredSchedule& lowered);

}  // namespace millrace
