// Graphs from text tables, plain or gzipped: the layouts of the Open Graph Benchmark and of LINQS,
// or an edge list with labels and perhaps features. docs/graph-data.md describes them.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "millrace/methods/gnn/loaded_graph.h"
#include "millrace/tools/table/options.h"

namespace millrace::gnn {

// The other names are relative to the folder. Those left empty are looked for under usual names.
struct GraphFiles {
  std::string path = {};  // a folder, or the edge list in it
  std::string features = {};
  std::string labels = {};
  std::string split = {};  // a folder in split/

  // For the features; label_column is of the table that holds the labels.
  table::FitOptions fit = {};
  // Names or positions; empty: detected.
  std::string source_column = {};
  std::string target_column = {};
  std::string node_column = {};  // of the labels and the split
  // Whether rows with a node that the features lack are skipped. Default: in the LINQS layout.
  std::optional<bool> skip_unknown_nodes = {};
  // False: columns, numbers and missing labels are read by the fixed rules of earlier releases.
  bool detect = true;
  // The header and the separator of the other tables.
  table::TableOptions edge_format = {};
  table::TableOptions label_format = {};
  table::TableOptions split_format = {};
};

// Throws Error(kBadFile) with file and line.
LoadedGraph read_graph_files(const GraphFiles& files, const LoadOptions& options = {});

// The nodes of a table like those of a split, in its order. Throws as above.
std::vector<Node> read_node_list(const std::string& path, const TextEncoding& encoding,
                                 const NodeIds& ids, std::vector<std::string>& notes);

}  // namespace millrace::gnn
