// Regroup: what a recorded run would have taken with other messages for its gradients. Changes a
// recording in place of its reductions; used by proposals. Pure functions.
//
// Source: Hu et al., dPRO, MLSys 2022, arXiv:2205.02473, tensor fusion on the replayed graph.
#pragma once

#include <vector>

#include "millrace/methods/replay/fusion.h"
#include "millrace/methods/replay/recording.h"
#include "millrace/methods/replay/reduction_line.h"
#include "millrace/planning/sim/simulate.h"

namespace millrace {

// When the stage's gradients become ready, from the last layer to the first: seconds from the start
// of an update's last backward (or W), on the slowest replica. As the run asked for them, where it
// asked for each piece by itself; else by the pieces' shares of the recorded backward.
struct Readiness {
  std::vector<ReadyTensor> tensors;
  bool recorded = false;
  double backward_s = 0;  // the median length of that pass
};
Readiness readiness_of(const Recording& recording, int stage,
                       const std::vector<GradientPiece>& pieces);

// The recording with these messages for every update of the stage, each lasting what `line` says:
// asked for as its last tensor becomes ready, awaited at REDUCE. An update whose backward the
// recording does not hold on every replica stays as it is.
Recording regroup(Recording recording, int stage, const Readiness& readiness,
                  const std::vector<FusedMessage>& messages, const ReductionLine& line);

// The recording in which the stage's optimizer updates each reduction's share as soon as it has
// arrived, and leaves only the last one's to the STEP. It cannot be regrouped again.
Recording with_early_updates(Recording recording, int stage);

}  // namespace millrace
