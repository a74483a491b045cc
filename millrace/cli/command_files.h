// The files that each command reads and writes, checked before the command does any work.
// `predict`, `export` and `generate` check their own, because a checkpoint determines them.
#pragma once

#include "millrace/cli/common/options.h"
#include "millrace/report/output.h"

namespace millrace::cli {

// Throws Error(kInvalidArgument) if an output would overwrite an input or another output. Warns of
// an output whose name suggests another format.
void check_outputs(const Options& options, Output& output);

}  // namespace millrace::cli
