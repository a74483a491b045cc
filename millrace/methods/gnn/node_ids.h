// The IDs or names by which a user's files refer to the nodes of a graph.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "millrace/methods/gnn/block.h"

namespace millrace::gnn {

class NodeIds {
 public:
  explicit NodeIds(int64_t num_nodes = 0) : size_(num_nodes) {}  // the numbers from 0
  // One node per distinct ID, in sorted order. If all are whole numbers, they are compared by
  // value, so 7 and 7.0 are one node.
  explicit NodeIds(std::vector<std::string> ids, std::string column_name = "");

  int64_t size() const { return size_; }
  bool are_node_numbers() const { return names_.empty(); }
  bool has_names() const { return values_.size() < names_.size(); }  // not only whole numbers
  const std::string& column_name() const { return column_name_; }    // their header, if any
  std::optional<Node> find(std::string_view id) const;
  std::string id(Node node) const;

 private:
  int64_t size_ = 0;
  std::string column_name_;
  std::vector<std::string> names_;  // per node; empty if the IDs are the numbers from 0
  std::vector<int64_t> values_;     // of names_, if all are whole numbers
};

}  // namespace millrace::gnn
