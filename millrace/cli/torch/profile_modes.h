// How a method implements a flag of `millrace profile` that replaces the usual measurement: by
// PROFILE_MODE("--flag", symbol) in its method.def. The symbol is in millrace::cli.
#pragma once

#include <cstdint>

#include "millrace/cli/common/options.h"
#include "millrace/core/report/output.h"
#include "millrace/runtime/train/workload.h"

namespace millrace::cli {

// Writes its profile of `workload` at `samples` samples. May take layers out of the workload's
// model. Returns the exit status.
using ProfileMode = int(const ProfileArgs& args, const RunConfig& config, Workload& workload,
                        int64_t samples, Output& output);

#define PROFILE_MODE(flag, symbol) ProfileMode symbol;
#include "millrace/methods/registered.def"
#undef PROFILE_MODE

}  // namespace millrace::cli
