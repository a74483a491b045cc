// Records the encoding of a new graph, or makes a graph follow that of a saved run.
#pragma once

#include "millrace/methods/gnn/internal/graph_builder.h"

namespace millrace::gnn::internal {

// Adds the number of features and the classes to `parts.encoding`.
void complete_encoding(GraphParts& parts);

// Call after complete_encoding(). Gives the labels the stored class numbers; nodes of other classes
// become unlabelled, with a warning. Throws Error(kBadFile) if the model cannot read the graph.
void apply_stored_encoding(const GraphEncoding& stored, GraphParts& parts);

}  // namespace millrace::gnn::internal
