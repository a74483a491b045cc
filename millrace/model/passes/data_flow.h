// Who reads each value of a layer. The casts of mixed precision are transparent: whoever reads a
// cast's result counts as reading its operand. Private to `model`.
#pragma once

#include <map>
#include <vector>

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

struct ValueUse {
  GraphNode* node = nullptr;  // null: a graph returns the value, or it updates a buffer
  std::size_t argument = 0;

  bool is(const char* op, std::size_t position) const {
    return node != nullptr && node->op == op && argument == position;
  }
};

// Describes the layer as it was given. Its nodes may then be edited, but not added or removed.
class DataFlow {
 public:
  explicit DataFlow(LayerGraphs& layer);

  // Of all three graphs, in the order in which they run.
  const std::vector<GraphNode*>& nodes() const { return nodes_; }
  // The value before any casts. No value if the argument is of another kind.
  GraphValue source(const GraphArgument& argument) const;
  std::vector<ValueUse> uses(GraphValue value) const;

 private:
  void add(GraphNode& node);

  std::vector<GraphNode*> nodes_;
  std::map<GraphValue, GraphValue> cast_from_;
  std::map<GraphValue, std::vector<ValueUse>> uses_;
};

}  // namespace millrace::internal
