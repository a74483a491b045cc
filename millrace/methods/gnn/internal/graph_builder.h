// Turns what a source has read into a Graph that keeps the promises of graph.h.
#pragma once

#include <array>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/methods/gnn/loaded_graph.h"

namespace millrace::gnn::internal {

enum class NodeSet : uint8_t { kNone, kTrain, kValidation, kTest };
inline constexpr std::array<NodeSet, 3> kNodeSets = {NodeSet::kTrain, NodeSet::kValidation,
                                                     NodeSet::kTest};
const char* set_name(NodeSet set);  // "training", "validation", "test"

using Edges = std::vector<std::pair<Node, Node>>;

// The source has checked all node numbers and labels.
struct GraphParts {
  Edges edges;  // in any order and direction; duplicates and self-loops are dropped
  std::shared_ptr<const FeatureTable> features;
  std::string feature_digest;
  std::vector<int32_t> labels;           // one per node
  std::vector<std::string> class_names;  // if empty, the largest label decides the classes
  std::vector<NodeSet> sets;             // one per node; if empty, the split is random
  std::vector<std::string> notes;
  NodeIds ids = NodeIds();      // empty: the numbers from 0
  GraphEncoding encoding = {};  // build_graph adds the number of features and the classes
};

// Throws Error(kInvalidArgument) if no training node has a label, or if the shares are impossible.
LoadedGraph build_graph(GraphParts parts, const RandomSplit& split,
                        const GraphEncoding* stored = nullptr);

}  // namespace millrace::gnn::internal
