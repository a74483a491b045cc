// UseDefIndex: the node that defines each value of a layer, and the nodes that read it.
#pragma once

#include <map>
#include <vector>

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

struct ValueUse {
  const Graph* graph = nullptr;
  GraphNode* node = nullptr;  // null: the graph returns the value, or it updates a buffer
  std::size_t argument = 0;

  bool is(const char* op, std::size_t position) const {
    return node != nullptr && node->op == op && argument == position;
  }
};

// With kTransparent, a use of a mixed-precision cast's result counts as a use of its operand.
enum class Casts { kOpaque, kTransparent };

// Describes the layer as it was at construction, and points into its graphs. While it is in use,
// nodes may be edited or emptied (see erase_emptied_nodes), but not added or removed.
class UseDefIndex {
 public:
  explicit UseDefIndex(LayerGraphs& layer, Casts casts = Casts::kOpaque);

  // The node that defines the argument. Null if there is none, or if it is not in `within`.
  GraphNode* producer(const GraphArgument& argument, const Graph* within = nullptr) const;
  // In the order of execution. A node that reads the value twice has two uses.
  const std::vector<ValueUse>& uses(GraphValue value) const { return find(value).uses; }
  bool has_one_use(GraphValue value) const { return uses(value).size() == 1; }
  // The argument's value before any transparent casts. No value if it is of another kind.
  GraphValue source(const GraphArgument& argument) const;

 private:
  struct Entry {
    const Graph* graph = nullptr;
    GraphNode* producer = nullptr;
    GraphValue cast_from;
    std::vector<ValueUse> uses;
  };

  const Entry& find(GraphValue value) const;
  void add_uses(const GraphValues& values, const ValueUse& use);

  std::map<GraphValue, Entry> entries_;
};

}  // namespace millrace::internal
