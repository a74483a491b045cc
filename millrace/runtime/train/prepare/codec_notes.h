// What a planned run's codecs compress, or why they or its collective have no effect.
#pragma once

#include <string>
#include <vector>

#include "millrace/runtime/train/prepare.h"

namespace millrace::internal {

std::vector<std::string> codec_notes(const ResolvedRun& run);

// Whether some all-reduce uses [parallel] codec.
bool encodes_gradients(const ResolvedRun& run);

}  // namespace millrace::internal
