// Trades saved activations for pointwise work in the backward pass. Private to `model`.
#pragma once

#include "millrace/model/graph/graph.h"

namespace millrace::internal {

// Where only pointwise nodes of the backward pass read a forward value, and a few pointwise nodes
// derive it from what that pass reads anyway, it copies these nodes before the readers. The value
// is then no longer saved. Examples are a dropout mask and the intermediates of a written-out GELU.
void rematerialize_pointwise(LayerGraphs& layer);

}  // namespace millrace::internal
