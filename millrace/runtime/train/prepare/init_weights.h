// [train] init_weights: a run's initial weights from safetensors files (see map_weights).
// Python's Trainer loads them into its module instead, and does not pass the key on.
#pragma once

#include <string>

#include "millrace/core/run_config.h"
#include "millrace/runtime/train/workload.h"

namespace millrace {

// Matches the file's tensors by their names in the state dict, or by the keys that a model folder's
// published.json lists for them. Parameters and buffers go into
// `workload.initial`, matrices still mapped and in the file's dtype; a converted model's constants
// are overwritten. Tensors that the file lacks or has in another shape, such as a new head, keep
// their own values. Returns a report of that. Throws Error(kBadFile) if nothing matches.
std::string apply_init_weights(Workload& workload, const RunConfig& config);

}  // namespace millrace
