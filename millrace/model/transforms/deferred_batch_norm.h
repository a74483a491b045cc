// Deferred batch norm for converted models (Huang et al., "GPipe", NeurIPS 2019, section 2.2).
//
// Forward passes normalize as before, but only add their inputs' moments to the accumulators.
// Layer::commit() then updates the running statistics and the batch counters once, as PyTorch would
// for those inputs in one batch. A forward pass without accumulators changes no buffer.
#pragma once

#include "millrace/model/model.h"

namespace millrace {

// Rewrites a converted model's layers, and those of its later conversions. Idempotent; builtin
// layers need no rewrite. Throws Error(kUnsupported) for a buffer whose update cannot be deferred.
void defer_batch_norm(Model& model);

}  // namespace millrace
