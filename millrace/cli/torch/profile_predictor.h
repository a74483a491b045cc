// How a method implements `millrace profile --predict`: by PROFILE_PREDICTOR(symbol) in its
// method.def. The symbol is in millrace::cli.
#pragma once

#include <cstdint>

#include "millrace/cli/common/options.h"
#include "millrace/core/report/output.h"
#include "millrace/runtime/train/workload.h"

namespace millrace::cli {

// Writes the profile of `workload` at `samples` samples, with the times that the model in
// `args.predict` predicts. May take layers out of the workload's model. Returns the exit status.
using ProfilePredictor = int(const ProfileArgs& args, const RunConfig& config, Workload& workload,
                             int64_t samples, Output& output);

#define PROFILE_PREDICTOR(symbol) ProfilePredictor symbol;
#include "millrace/methods/registered.def"
#undef PROFILE_PREDICTOR

}  // namespace millrace::cli
