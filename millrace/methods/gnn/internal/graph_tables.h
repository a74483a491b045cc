// The tables of a graph, each read into GraphParts. The nodes (GraphParts::ids) come first: from
// the features, or else from the edges and labels. Errors are Error(kBadFile) with file and line.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/methods/gnn/files.h"
#include "millrace/methods/gnn/internal/graph_builder.h"
#include "millrace/tools/table/encoding.h"

namespace millrace::gnn::internal {

struct GraphTables {
  GraphFiles keys = {};
  std::string edges = {};
  std::string features = {};  // empty if there are none
  std::string labels = {};    // may equal `features`
  table::TableOptions edge_format = {};
};

// How the table of features was read.
struct FeatureRows {
  table::TableOptions format = {};
  table::Encoding encoding = {};
  std::vector<Node> nodes = {};  // per row; empty if row i is node i
  // In the file, whose columns may be in another order than those of a stored encoding.
  std::optional<std::size_t> id_column = {};
  std::optional<std::size_t> label_column = {};

  Node node(int64_t row) const { return nodes.empty() ? static_cast<Node>(row) : nodes.at(row); }
};

// The user's keys, completed by the header and by the columns of IDs and labels.
table::FitOptions feature_options(const GraphTables& tables, std::vector<std::string>& notes);
FeatureRows read_feature_table(const GraphTables& tables, const LoadOptions& load,
                               GraphParts& parts);
void warn_of_label_among_features(const std::string& path, const FeatureRows& rows,
                                  GraphParts& parts);

// The IDs in the table of labels; nothing if it has no column of nodes, and then `num_rows` counts.
struct LabelledNodes {
  std::vector<std::string> ids = {};
  int64_t num_rows = 0;
};
LabelledNodes labelled_nodes_in(const GraphTables& tables, const NodeIds& known);
void read_label_table(const GraphTables& tables, const FeatureRows& rows, GraphParts& parts);

// The distinct IDs in the first `max_rows` edges.
std::vector<std::string> ids_in_edges(const GraphTables& tables, int64_t max_rows);
// Returns the number of rows.
int64_t read_edge_table(const GraphTables& tables, GraphParts& parts);

// The table lists the set's nodes, or is a mask. One without nodes has its rows as the labels do.
void read_set_table(const std::string& path, const GraphFiles& keys, const FeatureRows& rows,
                    NodeSet set, GraphParts& parts);

}  // namespace millrace::gnn::internal
