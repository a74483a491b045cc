// The partitioned store against the whole graph. Processes 0 and 1 share a host; 2 has its own.
#include "millrace/methods/gnn/sampling/graph_store.h"

#include "millrace/base/random.h"
#include "millrace/methods/gnn/communities.h"
#include "tests/methods/gnn/graph_checks.h"

namespace millrace::gnn {
namespace {

class PartitionedGraph : public ::testing::Test {
 protected:
  void open(double host_cache_share) {
    const auto ask = [this](const ShardQueries& queries) {
      ShardReplies replies;
      for (const auto& [process, query] : queries) {
        replies[process] = shards_.at(process)->answer(query);
        asked_[process] += std::ssize(query.nodes);
      }
      return replies;
    };
    const Graph copy = *graph_;  // the stores must not need it later
    for (int process = 0; process < 3; ++process) {
      StorePlacement placement{
          process, {}, process < 2 ? std::vector{0, 1} : std::vector{2}, host_cache_share};
      for (Node node = 0; node < 300; ++node) {
        placement.owners.push_back(node % 3);
      }
      shards_[process] = make_graph_shard(copy, placement);
      stores_[process] = std::make_unique<GraphStore>(copy, placement, ask);
    }
  }

  void expect_features(int process, const std::vector<Node>& nodes) const {
    EXPECT_EQ(features_of(stores_.at(process)->outline(), nodes), features_of(*graph_, nodes));
  }

  const std::shared_ptr<const Graph> graph_ =
      generate_communities({.nodes = 300, .features = 3}).graph;
  std::map<int, std::shared_ptr<GraphShard>> shards_;
  std::map<int, std::unique_ptr<GraphStore>> stores_;
  std::map<int, int64_t> asked_;  // nodes, by the process that answered
};

TEST_F(PartitionedGraph, SamplesAndFeaturesEqualThoseOfTheWholeGraph) {
  for (const double share : {0.0, 0.001, 0.1, 1.0}) {
    open(share);
    for (int round = 0; round < 12; ++round) {
      const std::vector<int64_t> shuffled = permutation(RandomKey(round), 300);
      const std::vector<Node> nodes(shuffled.begin(), shuffled.begin() + 20 * round);
      const NeighbourDraw draw{7, round, 1, round % 2 == 0 ? 3 : kAllNeighbours};
      EXPECT_EQ(rows_of(stores_[round % 3]->sample(nodes, draw)),
                rows_of(sample_neighbours(graph_->neighbours, nodes, draw)));
      expect_features(round % 3, nodes);
    }
  }
}

TEST_F(PartitionedGraph, ARowCrossesTheNetworkOncePerHostUntilItIsEvicted) {
  open(4.0 / 300);  // two rows per process of the first host
  expect_features(0, {0, 1, 2, 5, 8, 11});
  EXPECT_EQ(asked_[2], 4);
  EXPECT_EQ(stores_[0]->counts().cache_lookups, 4);
  EXPECT_EQ(stores_[0]->counts().remote_rows, 5);
  expect_features(1, {11, 8, 5, 2});
  EXPECT_EQ(asked_[2], 4);
  EXPECT_EQ(stores_[1]->counts().cache_hits, 4);
  expect_features(1, {14});  // evicts 2
  expect_features(0, {2, 5, 8, 11, 14});
  EXPECT_EQ(asked_[2], 6);
}

TEST_F(PartitionedGraph, AShardHasOnlyItsOwnNodes) {
  open(0);
  EXPECT_TRUE(stores_[0]->outline().neighbours.columns.empty());
  for (const Node node : {-1, 1, 300}) {
    const ShardQuery query{.nodes = {node}};
    EXPECT_THROW(shards_[0]->answer(query), Error);
  }
}

}  // namespace
}  // namespace millrace::gnn
