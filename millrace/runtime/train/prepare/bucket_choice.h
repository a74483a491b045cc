// Decides whether the all-reduce of `bsp` overlaps with the backward pass, and in what buckets.
// Deterministic, so that all processes of a run come to one size.
#pragma once

#include "millrace/comm/world.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace::internal {

// Sets job.plan.bucket_bytes, and updates the prediction and the notes. `job` has its plan and its
// prediction. [parallel] bucket_bytes decides if it is set; otherwise a plan that `is_given` keeps
// its own size. `world`: null for one process.
void plan_buckets(ResolvedRun& job, const World* world, bool is_given);

// For PlanRequest::bucket_choices: sizes that stand for those that plan_buckets() may choose.
std::vector<int64_t> bucket_choices(const ParallelConfig& config, const World* world);

}  // namespace millrace::internal
