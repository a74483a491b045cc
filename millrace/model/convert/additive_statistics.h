// Decides whether a converted model's statistics can be computed on the parts of a batch.
#pragma once

#include "millrace/base/document.h"

namespace millrace::internal {

// `graph` is a manifest's valid "statistics". True if each output is a sum over the samples, or a
// fixed multiple of one, so that its values on the parts of a batch add up to that on the whole.
// As in the layers, operators that keep the batch dimension are taken to keep samples apart.
bool are_additive_statistics(const Value& graph);

}  // namespace millrace::internal
