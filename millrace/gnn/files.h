// Graphs from text tables, plain or gzipped: the raw layout of the Open Graph Benchmark, or an edge
// list with tables of features and labels. docs/graph-data.md describes both.
#pragma once

#include <string>

#include "millrace/gnn/loaded_graph.h"

namespace millrace::gnn {

// The other names are relative to the folder. Those left empty are looked for under usual names.
struct GraphFiles {
  std::string path = {};  // a folder, or the edge list in it
  std::string features = {};
  std::string labels = {};
  std::string split = {};  // a folder in split/
};

// Throws Error(kBadFile) with file and line.
LoadedGraph read_graph_files(const GraphFiles& files, const LoadOptions& options = {});

}  // namespace millrace::gnn
