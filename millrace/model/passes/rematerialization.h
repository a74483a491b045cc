// Trades saved activations for pointwise work in the backward pass. Private to `model`.
#pragma once

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// Where only pointwise nodes of the backward pass read a forward value, and a few pointwise nodes
// derive it from what that pass reads anyway, it copies these nodes before the readers. The value
// is then no longer saved. Examples are a dropout mask and the intermediates of a written-out GELU.
void rematerialize_pointwise(LayerGraphs& layer);

// Likewise for a value that only the weight gradient reads, such as a linear layer's input, if it
// is an activation, a layer norm or an RMSNorm of what the input gradient reads. Each costs a pass
// over memory; together they are about a third of what a transformer block saves.
void rematerialize_linear_inputs(LayerGraphs& layer);

}  // namespace millrace::internal
