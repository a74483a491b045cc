// The recorded updates of a run under rule bsp, with tensor shards joined.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/tools/verify/comparison.h"
#include "millrace/tools/verify/internal/verified_run.h"
#include "millrace/tools/verify/recorded_run.h"

namespace millrace::internal {

// One update of one stage. Tensors are flat, in the layout of VerifiedRun::stage().
struct RunUpdate {
  int stage = 0;
  RecordedRun::OptimizerCall call;
  at::Tensor after;
};

// By step, then in stage order: the updates of replica 0 of the stages that have parameters.
// Compares with `bitwise` the tensors of which several ranks hold a copy: those of other replicas,
// of layers that tensor shards do not split, and of weights that are tied across stages.
std::vector<std::vector<RunUpdate>> collect_updates(const VerifiedRun& run,
                                                    const RecordedRun& recorded,
                                                    Comparison& bitwise);

}  // namespace millrace::internal
