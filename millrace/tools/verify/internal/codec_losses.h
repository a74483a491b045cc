// Trains the verified steps with the run's codecs and without them, on one plan. There is no useful
// bound on what a codec does to the loss, so `verify` only reports it.
#pragma once

#include <memory>

#include "millrace/tools/verify/verify.h"

namespace millrace::internal {

// Collective. Sets result.codec_losses if a codec encodes anything, and adds a codec's warning to
// the notes. The arguments are those of verify(), but `preparation` has its world.
void measure_codec_losses(const RunConfig& config, PrepareOptions preparation,
                          const VerifyOptions& options, const std::shared_ptr<Workload>& workload,
                          VerifyResult& result);

}  // namespace millrace::internal
