// The tables of a graph, each read into GraphParts. The features come first, because their rows
// define the nodes. Errors are Error(kBadFile) with file and line.
#pragma once

#include <cstdint>
#include <string>

#include "millrace/gnn/internal/graph_builder.h"

namespace millrace::gnn::internal {

// Returns the number of nodes.
int64_t read_feature_table(const std::string& path, Normalization normalization, GraphParts& parts);
void read_label_table(const std::string& path, int64_t num_nodes, GraphParts& parts);
void read_edge_table(const std::string& path, int64_t num_nodes, GraphParts& parts);
void read_set_table(const std::string& path, int64_t num_nodes, NodeSet set, GraphParts& parts);

}  // namespace millrace::gnn::internal
