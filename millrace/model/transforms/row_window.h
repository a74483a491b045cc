// Which rows of its input each output row of a converted layer reads. Private to `model`.
#pragma once

#include <optional>

#include "millrace/model/exec/graph_layer.h"

namespace millrace::internal {

// Nothing unless the layer computes one image from its first input by convolutions, pooling and
// elementwise operators. Its graphs then run unchanged on an image of another height.
std::optional<RowWindow> find_row_window(const LayerDefinition& layer);

}  // namespace millrace::internal
