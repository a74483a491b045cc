// Graph: a list of tensor operators, run through libtorch's dispatcher (docs/model-folder.md).
//
// Graphs of one scope share a numbered list of values, so that a later one can read what an earlier
// one computed. run() may be called from several threads, each with values of its own.
#pragma once

#include <map>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "millrace/model/graph/size_expression.h"
#include "millrace/model/layer.h"

namespace millrace {

using ValueSet = std::set<std::size_t>;

// The names that a graph may use.
struct GraphScope {
  std::vector<std::string> symbols;
  std::map<std::string, std::size_t> values{};

  // Returns the new value's number. Throws Error(kBadFile) if the name is taken.
  std::size_t add(const std::string& name);
};

class Graph {
 public:
  Graph();  // computes nothing
  // Adds its values to `scope`. Throws for an operator that is unknown or not allowed, for a wrong
  // argument, and for a name that is not defined before its use.
  Graph(Reader reader, GraphScope& scope);
  ~Graph();
  Graph(Graph&&) noexcept;
  Graph& operator=(Graph&&) noexcept;

  const ValueSet& inputs() const { return inputs_; }  // read here, and defined elsewhere
  std::size_t num_outputs() const { return outputs_.size(); }

  // Makes run() release each value after its last use, except those in `kept`.
  void release_all_but(const ValueSet& kept);

  // `values` holds inputs(). Returns the outputs, undefined for null. A failing operator is
  // Error(kInvalidArgument), since its usual cause is the data, such as an index out of range.
  Tensors run(Tensors& values, SymbolValues sizes) const;

 private:
  struct Node;
  Node parse_node(Reader& reader, GraphScope& scope, std::size_t first_own);
  std::size_t read_value(const std::string& name, const GraphScope& scope, std::size_t first_own);

  std::vector<Node> nodes_;
  std::vector<std::size_t> outputs_;
  ValueSet inputs_;
};

}  // namespace millrace
