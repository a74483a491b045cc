// Reads a graph of a model folder (docs/model-folder.md).
#pragma once

#include <map>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// The names that a graph may use. Values are numbered in the order in which they are added.
struct GraphScope {
  std::vector<std::string> symbols;
  std::map<std::string, GraphValue> values{};
  ValueSet without_autocast{};  // see LayerGraphs

  // Throw Error(kBadFile) if the name is taken, or unknown.
  GraphValue add(const std::string& name);
  GraphValue find(const std::string& name) const;
};

// Adds the graph's values to `scope`. Throws for an operator that is unknown or not allowed, for a
// wrong argument, and for a name that is not defined before its use.
Graph read_graph(Reader reader, GraphScope& scope);

// Reads the members "op" and "args" of one call outside of a graph. Its operator may also modify an
// argument, or draw random numbers.
GraphNode read_eager_node(Reader& reader, const GraphScope& scope);

// Converts the sizes of a sample. Throws at the reader's key "shape" if a size is not finite or the
// sample has too many elements.
std::vector<int64_t> checked_sample_shape(const Reader& reader, const std::vector<double>& sizes);

}  // namespace millrace::internal
