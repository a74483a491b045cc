// Mixed precision as a pass over a layer's graphs (docs/precision.md). Private to `model`.
#pragma once

#include <vector>

#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/model.h"

namespace millrace::internal {

// Gives the dtype `low` to the tensors that pass between builtin layers. `outputs` is by layer.
void lower_output_dtypes(const Model& model, at::ScalarType low, std::vector<TensorSpecs>& outputs);

// The layer with casts around its operators. Weights and gradient sums stay float32. Its inputs and
// outputs, and their gradients, have the dtypes of these specs. On a device, batch norm and
// pooling take their images in any dtype.
LayerPtr autocast_layer(const GraphLayer& layer, const ParameterStore& store,
                        const TensorSpecs& inputs, const TensorSpecs& outputs);

}  // namespace millrace::internal
