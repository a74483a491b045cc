// The shapes of a graph's values, without running it. Private to `model`.
//
// It knows the operators of attention and feed-forward blocks; the results of others have no shape.
// An elementwise operator ignores operands without a shape, so a shape is a lower bound: the real
// one may be a broadcast of it.
#pragma once

#include <cstdint>
#include <map>
#include <vector>

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

using ValueShape = std::vector<int64_t>;  // all sizes are positive
using ValueShapes = std::map<GraphValue, ValueShape>;

// Adds to `shapes`, which has those of the graph's free values as far as they are known. The first
// symbol is the batch size.
void infer_shapes(const Graph& graph, SymbolValues symbols, ValueShapes& shapes);

}  // namespace millrace::internal
