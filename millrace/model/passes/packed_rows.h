// The two forms of a converted layer that packs its live rows (docs/dead-rows.md). Private to
// `model`.
#pragma once

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// Whether it packs or unpacks the rows of its first argument, or their gradients.
bool moves_rows(const GraphNode& node);

// Returns the same layer on all rows, without the operators that find and pack the live ones.
LayerGraphs on_all_rows(LayerGraphs layer);

}  // namespace millrace::internal
