// What a verification did and did not cover, in words.
#pragma once

#include "millrace/tools/verify/internal/verified_run.h"
#include "millrace/tools/verify/verify.h"

namespace millrace::internal {

// Adds to `covered` and `not_covered`. `configured` is the configuration as the caller gave it.
void describe_coverage(const VerifiedRun& run, const RunConfig& configured,
                       const VerifyOptions& options, VerifyResult& result);

}  // namespace millrace::internal
