// Graphs from arrays, which have the names and shapes of PyTorch Geometric's `Data`.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>

#include "millrace/methods/gnn/loaded_graph.h"

namespace millrace::gnn {

using Mask = std::optional<std::span<const uint8_t>>;  // [nodes]; not zero for the set's nodes

// All row-major.
struct GraphArrays {
  std::span<const int64_t> edge_index = {};  // [2, edges]; an edge may be in one direction or both
  std::span<const float> x = {};             // [nodes, features]
  std::span<const int64_t> y = {};           // [nodes]; negative for an unlabelled node
  // Without any mask, the split is random.
  Mask train_mask = {};
  Mask val_mask = {};
  Mask test_mask = {};
};

// The graph does not refer to the arrays. Throws Error(kInvalidArgument) naming array and index.
LoadedGraph graph_from_arrays(const GraphArrays& arrays, const LoadOptions& options = {});

// The same from a safetensors file with these names. `x` is F32 or F64, and is read in pieces; the
// others are of any integer dtype or BOOL. If `strict`, any other array is an error. Errors name
// the file.
LoadedGraph read_graph_arrays(const std::string& path, const LoadOptions& options = {},
                              bool strict = true);

}  // namespace millrace::gnn
