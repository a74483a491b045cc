// Graph: the data of node classification.
//
// Thread rule: const methods may run in several threads at once.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "millrace/methods/gnn/block.h"

namespace millrace::gnn {

// The nodes' float32 features. Only the rows that are read take memory.
class FeatureTable {
 public:
  virtual ~FeatureTable() = default;
  virtual int64_t width() const = 0;
  // Writes width() values per node.
  virtual void read(std::span<const Node> nodes, float* out) const = 0;
};

inline constexpr int32_t kUnlabelled = -1;

struct Graph {
  // Undirected: each edge is in both of its nodes' rows. Rows ascend, and have no duplicates and no
  // self-loops.
  Adjacency neighbours;
  std::shared_ptr<const FeatureTable> features;
  std::vector<int32_t> labels;  // per node: a class or kUnlabelled
  int64_t num_classes = 0;
  std::vector<std::string> class_names;  // may be empty
  // Labelled nodes, ascending.
  std::vector<Node> train;
  std::vector<Node> validation;
  std::vector<Node> test;
  std::string fingerprint;  // of all the above

  int64_t num_nodes() const { return neighbours.num_rows(); }
};

}  // namespace millrace::gnn
