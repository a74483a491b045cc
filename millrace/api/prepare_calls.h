// Profiles and plans the calls of a script's model on this host, without a Trainer.
#pragma once

#include "millrace/runtime/train/prepare.h"

namespace millrace {

// Measures in this process alone, whatever launcher started it. `options` describe the script's
// optimizer.
ResolvedRun prepare_calls(RunConfig config, Model model, const Batch& example,
                          PrepareOptions options);

}  // namespace millrace
