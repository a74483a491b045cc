// A graph's training and test nodes as datasets.
#pragma once

#include "millrace/data/dataset.h"
#include "millrace/gnn/loaded_graph.h"

namespace millrace {

// Sample i is node Graph::train[i], or Graph::test[i]. Dataset::get returns these nodes' own
// features and labels, and no blocks. `test` is null if the graph has no test nodes.
DataSplits graph_splits(gnn::LoadedGraph loaded);

}  // namespace millrace
