// What the tests of graph sources share.
#pragma once

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <numeric>
#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/methods/gnn/loaded_graph.h"

namespace millrace::gnn {

using ::testing::AllOf;
using ::testing::Contains;
using ::testing::ElementsAre;
using ::testing::HasSubstr;

using Rows = std::vector<std::vector<Node>>;

inline Rows rows_of(const Adjacency& adjacency) {
  Rows rows;
  for (int64_t row = 0; row < adjacency.num_rows(); ++row) {
    rows.emplace_back(adjacency.row(row).begin(), adjacency.row(row).end());
  }
  return rows;
}

inline std::vector<float> features_of(const Graph& graph, const std::vector<Node>& nodes) {
  std::vector<float> values(nodes.size() * graph.features->width(), -99);
  graph.features->read(nodes, values.data());
  return values;
}

inline std::vector<float> all_features(const Graph& graph) {
  std::vector<Node> nodes(graph.num_nodes());
  std::iota(nodes.begin(), nodes.end(), 0);
  return features_of(graph, nodes);
}

// The share of edges whose nodes have the same label.
inline double homophily(const Graph& graph) {
  double same = 0;
  for (Node node = 0; node < graph.num_nodes(); ++node) {
    for (const Node other : graph.neighbours.row(node)) {
      same += graph.labels[node] == graph.labels[other] ? 1 : 0;
    }
  }
  return same / static_cast<double>(graph.neighbours.columns.size());
}

template <typename Call>
std::string rejection_of(const Call& call) {
  try {
    call();
  } catch (const Error& error) {
    EXPECT_TRUE(error.code() == ErrorCode::kBadFile || error.code() == ErrorCode::kInvalidArgument)
        << error.what();
    return error.what();
  }
  return "accepted";
}

}  // namespace millrace::gnn
