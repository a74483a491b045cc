// Dropout of converted layers in few operators, with the CPU's masks. Private to `model`.
#pragma once

#include "millrace/model/graph/graph.h"

namespace millrace::internal {

// Dropout is traced as x * (cast(uniform < keep) / keep). Afterwards one operator draws a boolean
// mask, which is what the layer saves, and one applies it in each pass.
void use_keyed_dropout(LayerGraphs& layer);

}  // namespace millrace::internal
