// Removes copies that autograd records around views. Private to `model`.
#pragma once

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// Three rewrites that change no value:
// - In the backward pass, a sum of select_backward over every index of a dimension becomes a stack.
// - A clone that only reaches another contiguous copy, through reshapes and transposes, is dropped.
//   A reshape still copies where the strides require it.
// - Any other contiguous clone copies only a tensor that is not contiguous.
void remove_layout_copies(LayerGraphs& layer);

}  // namespace millrace::internal
