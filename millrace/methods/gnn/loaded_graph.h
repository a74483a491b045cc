// The options and the result that all sources of graphs share.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "millrace/methods/gnn/graph.h"
#include "millrace/methods/gnn/graph_encoding.h"
#include "millrace/methods/gnn/node_ids.h"

namespace millrace::gnn {

inline constexpr int64_t kMaxNodes = 1'000'000'000;
inline constexpr int64_t kMaxFeatures = 1 << 20;
inline constexpr int64_t kMaxClasses = 100'000;

// kRows divides each node's features by the sum of their absolute values. kAuto does so if all
// features are 0 or 1, as in a bag of words.
enum class Normalization { kAuto, kRows, kNone };

// For data that has no split of its own. The shares are of the labelled nodes, and the rest is the
// validation set. The test set does not depend on `train_share`.
struct RandomSplit {
  double train_share = 0.6;
  double test_share = 0.2;
  uint64_t seed = 0;
};

struct LoadOptions {
  Normalization normalization = Normalization::kAuto;
  RandomSplit split = {};
  const GraphEncoding* stored = nullptr;  // replaces `normalization` and all fitting
};

struct LoadedGraph {
  std::shared_ptr<const Graph> graph;  // has training nodes, but perhaps no test nodes
  std::vector<std::string> notes;      // lines for the user about what was read
  NodeIds ids = NodeIds();             // empty: the numbers from 0
  GraphEncoding encoding = {};
};

}  // namespace millrace::gnn
