// Makes a layer read its frozen matrices in 16, 8 or 4 bits. Private to `model`.
#pragma once

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// A matrix is quantized if the layer has a second constant of the same tensor with a quantized
// dtype (compact_tensor.h). Embeddings decode their rows of it, products with `own_kernels`
// take it as it is, and any other operator gets a temporary decoded copy.
//
// With `own_kernels`, embeddings and products also read a 16-bit matrix in place of its float32
// copy. Later passes must not give these operands to other operators.
void use_compact_weights(LayerGraphs& layer, bool own_kernels);

}  // namespace millrace::internal
