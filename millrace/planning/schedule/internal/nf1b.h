// The order that the three TiMePReSt schedules share (nF1B): the forwards of a minibatch's N
// microbatches, then one backward of the whole minibatch. Sources, of which only notes of others
// could be read: TiMePReSt (Dutta, Chaki, De, FGCS 2026) and "V-TiMePReSt: Memory Efficient and
// Staleness Free Pipeline Parallel DNN Training Framework with Improved Convergence Speed" (the
// same authors, 2025). Pure functions.
#pragma once

#include "millrace/core/schedule.h"
#include "millrace/planning/schedule/registry.h"

namespace millrace::internal {

// The order in which equal slots (one a forward, one a whole backward) fill when a backward goes
// first as soon as it can run: it reaches the last stage every N+1 slots and passes up without a
// wait, so that a stage has run 2 forwards more than N for every stage behind it when its first
// backward comes, and N between two of them.
//
// A real backward takes about 2N of these slots. It is therefore N consecutive actions, each of
// which sends its gradient at once. As one action, it would run on one stage at a time.
Schedule nf1b(const char* name, const ScheduleConfig& config);
std::optional<std::string> nf1b_offers(const ScheduleConfig& config);
// Of the steady period, where it has no idle time: for N <= 2 or b <= f. Otherwise each rank idles
// min(P-1, floor((N-1)/2)) (b-f) per minibatch.
std::optional<SlotFormula> nf1b_formula(const ScheduleConfig& config, double f, double b);
StashFormula nf1b_stash(const ScheduleConfig& config);

}  // namespace millrace::internal
