// The neighbour sampler, the order of training nodes, and their placement on replicas.
#include <algorithm>
#include <iterator>
#include <map>
#include <set>

#include "millrace/methods/gnn/communities.h"
#include "millrace/methods/gnn/sampling/order.h"
#include "millrace/methods/gnn/sampling/placement.h"
#include "millrace/methods/gnn/sampling/sampler.h"
#include "tests/methods/gnn/graph_checks.h"

namespace millrace::gnn {
namespace {

std::shared_ptr<const Graph> graph_to_sample(int64_t nodes, int64_t degree = 10) {
  return generate_communities({.nodes = nodes, .degree = degree, .features = 1}).graph;
}

// Each target's neighbours, by their numbers in the whole graph.
std::map<Node, std::vector<Node>> samples_in(const Block& block) {
  std::map<Node, std::vector<Node>> samples;
  for (int64_t row = 0; row < block.num_targets(); ++row) {
    std::vector<Node>& sample = samples[block.sources[row]];
    for (const Node place : block.neighbours.row(row)) {
      sample.push_back(block.sources.at(place));
    }
  }
  return samples;
}

std::vector<Node> sorted_nodes(std::vector<Node> nodes) {
  std::ranges::sort(nodes);
  return nodes;
}

TEST(NeighbourSampler, BlocksNestAndHoldUpToAFanoutOfRealNeighbours) {
  const auto graph = graph_to_sample(500, 6);
  const std::vector<int64_t> fanout_of_hop = {2, 2, 5};
  std::vector<Node> targets = {17, 3, 499, 250};
  const Blocks blocks = NeighbourSampler(graph->neighbours, 3, {5, 2}, 1).blocks(targets, 0);
  ASSERT_EQ(blocks.size(), 3U);
  for (int hop = 2; hop >= 0; --hop) {
    const Block& block = *blocks[hop];
    EXPECT_EQ(std::vector(block.sources.begin(), block.sources.begin() + block.num_targets()),
              targets);
    std::set<Node> needed(targets.begin(), targets.end());
    for (const auto& [node, sample] : samples_in(block)) {
      EXPECT_EQ(std::ssize(sample), std::min(fanout_of_hop[hop], graph->neighbours.degree(node)));
      EXPECT_TRUE(std::ranges::is_sorted(sample));
      EXPECT_TRUE(std::ranges::includes(graph->neighbours.row(node), sample));
      needed.insert(sample.begin(), sample.end());
    }
    EXPECT_EQ(sorted_nodes(block.sources), std::vector(needed.begin(), needed.end()));
    for (int64_t row = 0; row < block.num_sources(); ++row) {
      EXPECT_EQ(block.degrees.at(row), graph->neighbours.degree(block.sources[row]));
    }
    EXPECT_EQ(rows_of(block.transposed), rows_of(transpose(block.neighbours, block.num_sources())));
    targets = block.sources;
  }
}

TEST(NeighbourSampler, ASampleDependsOnSeedStepAndHopButNotOnTheBatch) {
  const auto graph = graph_to_sample(500);
  const NeighbourSampler sampler(graph->neighbours, 2, {3}, 1);
  const Blocks whole = sampler.blocks(graph->train, 7);
  const std::vector<Node> few = {graph->train[90], graph->train[4], graph->train[200]};
  const Blocks part = sampler.blocks(few, 7);
  for (int hop = 0; hop < 2; ++hop) {
    const auto expected = samples_in(*whole[hop]);
    for (const auto& [node, sample] : samples_in(*part[hop])) {
      EXPECT_EQ(sample, expected.at(node));
    }
  }
  const auto last_hop = samples_in(*part[1]);
  EXPECT_NE(samples_in(*sampler.blocks(few, 8)[1]), last_hop);
  EXPECT_NE(samples_in(*NeighbourSampler(graph->neighbours, 2, {3}, 2).blocks(few, 7)[1]),
            last_hop);
  EXPECT_NE(samples_in(*NeighbourSampler(graph->neighbours, 1, {3}, 1).blocks(few, 7)[0]),
            last_hop);
}

TEST(NeighbourSampler, AllSubsetsAreEquallyLikely) {
  const Adjacency star{{0, 5, 6, 7, 8, 9, 10}, {1, 2, 3, 4, 5, 0, 0, 0, 0, 0}};
  const NeighbourSampler sampler(star, 1, {3}, 1);
  std::map<std::vector<Node>, int> counts;
  for (int step = 0; step < 10'000; ++step) {
    ++counts[samples_in(*sampler.blocks(std::vector<Node>{0}, step)[0]).at(0)];
  }
  ASSERT_EQ(counts.size(), 10U);
  for (const auto& entry : counts) {
    EXPECT_NEAR(entry.second, 1000, 120);  // four standard deviations
  }
}

TEST(NeighbourSampler, AFullFanoutTakesWholeRowsAlsoEmptyOnes) {
  const auto graph = graph_to_sample(200, 2);
  const NeighbourSampler sampler(graph->neighbours, 1, {kAllNeighbours}, 1);
  const Rows rows = rows_of(graph->neighbours);
  for (const auto& [node, sample] : samples_in(*sampler.blocks(graph->train, 0)[0])) {
    EXPECT_EQ(sample, rows[node]);
  }
  EXPECT_EQ(sampler.blocks({}, 0)[0]->num_sources(), 0);
  const auto isolated = graph_to_sample(20, 0);
  EXPECT_EQ(
      NeighbourSampler(isolated->neighbours, 2, {3}, 1).blocks(isolated->train, 0)[0]->sources,
      isolated->train);
}

TEST(TrainingOrder, EveryEpochHasEachTrainingNodeOnce) {
  for (const int64_t degree : {0, 10}) {
    const auto graph = graph_to_sample(1001, degree);
    for (const char* ordering : {"proximity", "random"}) {
      for (const int64_t batch : {1, 37, 5000}) {
        const TrainingOrder order(*graph, ordering, batch, 3);
        const int64_t steps = order.steps_per_epoch();
        std::vector<Node> nodes;
        for (int64_t step = steps; step < 2 * steps; ++step) {
          EXPECT_EQ(order.nodes_before(step), std::ssize(graph->train) + std::ssize(nodes));
          std::ranges::copy(order.step(step), std::back_inserter(nodes));
        }
        EXPECT_EQ(sorted_nodes(nodes), graph->train);
        EXPECT_EQ(nodes, TrainingOrder(*graph, ordering, batch, 3).epoch(1));
        EXPECT_NE(nodes, order.epoch(0));
        EXPECT_NE(nodes, TrainingOrder(*graph, ordering, batch, 4).epoch(1));
      }
    }
  }
}

TEST(TrainingOrder, DropLastLeavesOnlyFullSteps) {
  const auto graph = graph_to_sample(100);  // 60 training nodes
  const TrainingOrder order(*graph, "proximity", 25, 1, true);
  EXPECT_EQ(order.steps_per_epoch(), 2);
  EXPECT_EQ(order.nodes_before(5), 125);
  EXPECT_EQ(order.step(1).size(), 25U);
  EXPECT_THAT(rejection_of([&] { return TrainingOrder(*graph, "random", 61, 1, true); }),
              HasSubstr("train.drop_last"));
}

TEST(TrainingOrder, LabelDistanceIsTheMeanTotalVariation) {
  Graph graph;
  graph.labels = {0, 0, 0, 1, 1};
  graph.num_classes = 2;
  // The batches are 0.4, 0.1 and 0.6 from the shares (0.6, 0.4).
  EXPECT_NEAR(label_distance(graph, std::vector<Node>{0, 1, 2, 3, 4}, 2),
              (2 * 0.4 + 2 * 0.1 + 0.6) / 5, 1e-12);
}

TEST(TrainingOrder, UsesMoreSequencesOnlyIfNeighboursShareLabels) {
  Graph graph = *graph_to_sample(10'000);
  const TrainingOrder order(graph, "proximity", 128, 1);
  EXPECT_GT(order.num_sequences(), 8);
  EXPECT_LT(order.num_sequences(), 128);
  EXPECT_LE(label_distance(graph, order.epoch(0), 128),
            label_distance(graph, TrainingOrder(graph, "random", 128, 1).epoch(0), 128) +
                TrainingOrder::kLabelTolerance);
  for (Node node = 0; node < graph.num_nodes(); ++node) {
    graph.labels[node] = node % 8;
  }
  EXPECT_EQ(TrainingOrder(graph, "proximity", 128, 1).num_sequences(), 1);
}

TEST(Placement, AReplicaGetsItsOwnNodesAsFarAsItHasRoom) {
  const std::vector<int32_t> owners = {1, 1, 0, 1, 1, 1, 0};
  const std::vector<Node> nodes = {0, 1, 2, 3, 4, 5, 6};
  EXPECT_EQ(split_step(nodes, owners, 2, 1), (Rows{{2, 6, 4, 5}, {0, 1, 3}}));
  EXPECT_EQ(split_step(nodes, owners, 2, 2), (Rows{{2, 6}, {0, 1}, {4, 5}, {3}}));
}

TEST(Placement, PartsAreEvenWithTheLargerOnesFirst) {
  const std::vector<int32_t> owners(30, 2);
  for (std::vector<Node> nodes; nodes.size() < owners.size(); nodes.push_back(std::ssize(nodes))) {
    const Rows parts = split_step(nodes, owners, 3, 4);
    std::vector<Node> all;
    for (std::size_t j = 0; j < 12; ++j) {
      EXPECT_EQ(parts.at(j).size(), (nodes.size() + 11 - j) / 12);
      all.insert(all.end(), parts[j].begin(), parts[j].end());
    }
    EXPECT_EQ(sorted_nodes(all), nodes);
  }
}

TEST(Placement, BglBalancesTrainingNodesWhereverTheyAre) {
  for (const int64_t degree : {0, 2, 10}) {
    Graph graph = *graph_to_sample(4000, degree);
    for (const int32_t classes_trained : {8, 1}) {
      std::erase_if(graph.train, [&](Node node) { return graph.labels[node] >= classes_trained; });
      for (const int partitions : {2, 5}) {
        const std::vector<int32_t> owners = place_nodes(graph, "bgl", partitions, 1);
        EXPECT_EQ(owners, place_nodes(graph, "bgl", partitions, 1));
        EXPECT_LE(training_imbalance(graph, owners, partitions), 0.1);
        for (int partition = 0; partition < partitions; ++partition) {
          EXPECT_NEAR(std::ranges::count(owners, partition), 4000.0 / partitions,
                      400.0 / partitions);
        }
      }
    }
  }
}

TEST(Placement, TakesMorePartitionsThanNodes) {
  const auto graph = graph_to_sample(8);
  for (const char* partitioner : {"bgl", "random"}) {
    const std::vector<int32_t> owners = place_nodes(*graph, partitioner, 20, 1);
    EXPECT_EQ(owners.size(), 8U);
    EXPECT_THAT(owners, ::testing::Each(AllOf(::testing::Ge(0), ::testing::Lt(20))));
  }
  EXPECT_NEAR(training_imbalance(*graph, std::vector<int32_t>(8), 3), 2, 1e-12);
}

}  // namespace
}  // namespace millrace::gnn
