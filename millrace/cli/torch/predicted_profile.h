// `millrace profile --predict`, once the run is read.
#pragma once

#include <cstdint>

#include "millrace/cli/common/options.h"
#include "millrace/report/output.h"
#include "millrace/train/workload.h"

namespace millrace::cli {

// The profile of `workload` at `samples` samples, its times predicted by the model in
// `args.predict`. Takes layers that it measures out of the workload's model. Returns the exit
// status; throws Error on a file that is no such model.
int predicted_of(const ProfileArgs& args, const RunConfig& config, Workload& workload,
                 int64_t samples, Output& output);

}  // namespace millrace::cli
