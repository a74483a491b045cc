// Compares a run whose replicas sum their gradients, with or without a flush.
#pragma once

#include <vector>

#include "millrace/tools/verify/internal/verified_run.h"
#include "millrace/tools/verify/recorded_run.h"
#include "millrace/tools/verify/verify.h"

namespace millrace::internal {

// Chooses the reference and its tolerance, and notes both in `result`. `recorded` holds all ranks;
// `losses` are the run's, by step.
void compare_steps(const VerifiedRun& run, const RecordedRun& recorded,
                   const std::vector<LossSums>& losses, VerifyResult& result);

}  // namespace millrace::internal
