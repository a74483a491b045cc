// A graph's training and test nodes as datasets.
#pragma once

#include <cstdint>
#include <functional>
#include <span>

#include "millrace/data/dataset.h"
#include "millrace/methods/gnn/loaded_graph.h"

namespace millrace {

// Sample i is node Graph::train[i], or Graph::test[i]. Dataset::get returns these nodes' own
// features and labels, and no blocks. `test` is null if the graph has no test nodes.
DataSplits graph_splits(gnn::LoadedGraph loaded);

// The result of Preprocessor::describe() for these datasets.
Value describe_graph_encoding(const gnn::GraphEncoding& encoding);

// What evaluation and prediction need to know about a dataset's graph.
struct NodeSplits {
  int64_t num_nodes = 0;  // of the whole graph
  // Ascending. After release_graph(), only the nodes that it kept.
  std::span<const gnn::Node> train;
  std::span<const gnn::Node> validation;
  std::span<const gnn::Node> test;
};

// `dataset` has a graph, or had one before release_graph(). It owns the lists.
NodeSplits node_splits(const Dataset& dataset);

// The IDs that the user's files give the nodes. `dataset` is as above.
gnn::NodeIds node_ids(const Dataset& dataset);

// Makes the datasets of graph_splits() give up their graph; other datasets stay as they are.
// Afterwards graph_of() is null, get() and class_counts() throw, and the rest answers as before.
void release_graph(DataSplits& data, const std::function<bool(gnn::Node)>& keeps);

}  // namespace millrace
