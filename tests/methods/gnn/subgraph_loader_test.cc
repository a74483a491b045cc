// The feature cache, the stage pipeline, and the loader that combines them with the sampler.
#include "millrace/methods/gnn/sampling/subgraph_loader.h"

#include <algorithm>
#include <array>
#include <atomic>
#include <limits>

#include "millrace/methods/gnn/communities.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/sampling/placement.h"
#include "tests/methods/gnn/graph_checks.h"

namespace millrace::gnn {
namespace {

// Counts the rows that are read, and fails once they exceed `limit`.
class WatchedTable final : public FeatureTable {
 public:
  explicit WatchedTable(std::shared_ptr<const FeatureTable> table) : table_(std::move(table)) {}
  int64_t width() const override { return table_->width(); }
  void read(std::span<const Node> nodes, float* out) const override {
    const int64_t total = rows += std::ssize(nodes);
    if (total > limit) {
      throw Error(ErrorCode::kBadFile, "the table is damaged");
    }
    table_->read(nodes, out);
  }

  mutable std::atomic<int64_t> rows = 0;
  int64_t limit = std::numeric_limits<int64_t>::max();

 private:
  std::shared_ptr<const FeatureTable> table_;
};

class SampledLoading : public ::testing::Test {
 protected:
  SampledLoading() { graph_.features = table_; }

  const Graph original_ = *generate_communities({.nodes = 400, .features = 3}).graph;
  const std::shared_ptr<WatchedTable> table_ = std::make_shared<WatchedTable>(original_.features);
  Graph graph_ = original_;
  SamplingSetup setup_{.config = {.fanouts = {3, 2}, .cache_share = 0.25},
                       .hops = 2,
                       .batch = 22,  // 11 steps per epoch; the last has 20 nodes
                       .seed = 1,
                       .replicas = 2,
                       .microbatches = 2};
};

TEST_F(SampledLoading, ACacheChangesNoValueAndReadsOnlyItsMisses) {
  for (const std::string policy : {"fifo", "degree", "none"}) {
    for (const double share : {0.0, 0.01, 0.3, 1.0}) {
      FeatureCache cache(graph_, policy, share);
      table_->rows = 0;
      int64_t rows = 0;
      int64_t hits = 0;
      for (int round = 0; round < 30; ++round) {
        const std::vector<int64_t> shuffled = permutation(RandomKey(round), 400);
        const std::vector<Node> nodes(shuffled.begin(), shuffled.begin() + 7 * round);
        std::vector<float> found(3 * nodes.size());
        hits += cache.read(nodes, found.data(), 1 + round % 3);
        rows += std::ssize(nodes);
        ASSERT_EQ(found, features_of(original_, nodes)) << policy << " " << share;
      }
      EXPECT_EQ(table_->rows, rows - hits);
      EXPECT_EQ(hits > 0, policy != "none" && share > 0);
    }
  }
}

TEST_F(SampledLoading, FifoEvictsTheOldestRowEvenAfterAHit) {
  FeatureCache cache(graph_, "fifo", 3.0 / 400);
  std::vector<float> out(9);
  std::vector<int64_t> hits;
  for (const std::vector<Node>& nodes : Rows{{1, 2, 3}, {1}, {4}, {2, 3, 4}, {1}, {2}}) {
    hits.push_back(cache.read(nodes, out.data()));
  }
  EXPECT_THAT(hits, ElementsAre(0, 1, 0, 3, 0, 0));
}

TEST_F(SampledLoading, TheStaticCacheKeepsTheHighestDegrees) {
  FeatureCache cache(graph_, "degree", 0.1);
  std::vector<float> out(3);
  std::array<std::vector<int64_t>, 2> degrees;  // of misses and of hits
  for (Node node = 0; node < 400; ++node) {
    degrees.at(cache.read({&node, 1}, out.data())).push_back(graph_.neighbours.degree(node));
  }
  ASSERT_EQ(degrees[1].size(), 40U);
  EXPECT_GE(std::ranges::min(degrees[1]), std::ranges::max(degrees[0]));
}

TEST_F(SampledLoading, ThreadsChangeNeitherSubgraphsNorCounts) {
  const Sampling sampling(graph_, setup_);
  for (const int threads : {3, 8}) {
    SubgraphLoader plain(sampling, 1, 0);
    SubgraphLoader ahead(sampling, 1, threads);
    for (int64_t index = 0; index < 50; ++index) {
      const auto expected = plain.take(index);
      const auto found = ahead.take(index);
      EXPECT_EQ(ahead.take(index), found);
      EXPECT_EQ(found->features, expected->features);
      EXPECT_EQ(found->blocks[0]->sources, expected->blocks[0]->sources);
      EXPECT_EQ(rows_of(found->blocks[0]->transposed), rows_of(expected->blocks[0]->transposed));
    }
    EXPECT_EQ(ahead.counts(), plain.counts());
    EXPECT_EQ(std::accumulate(ahead.allocation().begin(), ahead.allocation().end(), 0), threads);
    EXPECT_TRUE(plain.allocation().empty());
  }
}

TEST_F(SampledLoading, MicrobatchesMayBeTakenInAnyOrder) {
  const Sampling sampling(graph_, setup_);
  SubgraphLoader loader(sampling, 1, 4);
  for (const int64_t index : {0, 1, 2, 3, 4, 9, 10, 6, 7, 8, 9, 21, 22, 90, 3}) {
    const int64_t step = index / 2;
    const Rows parts = split_step(sampling.order.step(step), sampling.owners, 2, 2);
    const Blocks blocks = sampling.sampler.blocks(parts[index % 2 * 2 + 1], step);
    const auto found = loader.take(index);
    EXPECT_EQ(found->blocks[0]->sources, blocks[0]->sources) << index;
    EXPECT_EQ(found->features, features_of(original_, blocks[0]->sources)) << index;
  }
}

// Without edges a node is requested for its features, and at each of two hops for its neighbours.
TEST_F(SampledLoading, CountsRequestsForNodesOfOtherReplicas) {
  graph_.neighbours = {.offsets = std::vector<int64_t>(401), .columns = {}};
  setup_.config.partitioner = "random";
  const Sampling sampling(graph_, setup_);
  int64_t foreign = 0;
  SubgraphLoader loader(sampling, 0, 0);
  for (int64_t index = 0; index < 22; ++index) {
    const auto subgraph = loader.take(index);
    for (const Node node : subgraph->blocks[0]->sources) {
      foreign += sampling.owners[node];
    }
  }
  ASSERT_GT(foreign, 0);
  EXPECT_EQ(loader.counts(), (SamplingCounts{120, 0, 3 * 120, 3 * foreign}));
}

TEST_F(SampledLoading, AFailedReadReachesTheCaller) {
  const Sampling sampling(graph_, setup_);
  table_->limit = 400;
  SubgraphLoader loader(sampling, 0, 5);
  EXPECT_THAT(rejection_of([&] {
                for (int64_t index = 0; index < 22; ++index) {
                  loader.take(index);
                }
              }),
              HasSubstr("damaged"));
  EXPECT_FALSE(loader.allocation().empty());
}

TEST(StagePipeline, ItemsPassEveryStageInTurnAndStayWithinTheWindow) {
  constexpr int64_t kWindow = 5;
  std::vector<int64_t> values(kWindow);
  std::vector<int64_t> seen;
  StagePipeline pipeline({{[&](int64_t item) { values[item % kWindow] = item; }, 3},
                          {[&](int64_t item) { values[item % kWindow] *= 7; }, 2},
                          {[&](int64_t item) { seen.push_back(values[item % kWindow]++); }, 1}},
                         300, kWindow);
  for (int64_t item = 0; item < 300; ++item) {
    ASSERT_EQ(pipeline.next(), item);
    ASSERT_EQ(values[item % kWindow], 7 * item + 1);
  }
  EXPECT_EQ(seen.size(), 300U);
  EXPECT_TRUE(std::ranges::is_sorted(seen));
}

// Giving each further thread to the slowest stage is optimal too.
TEST(StagePipeline, TheAllocationMinimizesTheBottleneck) {
  EXPECT_THAT(allocate_threads(std::vector{3.0, 1.0, 8.0}, 12), ElementsAre(3, 1, 8));
  const RandomKey key(1);
  for (int trial = 0; trial < 100; ++trial) {
    std::vector<double> work_s;
    for (int stage = 0; stage <= trial % 4; ++stage) {
      work_s.push_back(key.with(trial).uniform(stage));
    }
    std::vector<int> greedy(work_s.size(), 1);
    std::vector<double> item_s = work_s;
    for (int extra = 0; extra < trial % 11; ++extra) {
      const auto slowest = std::ranges::max_element(item_s) - item_s.begin();
      item_s[slowest] = work_s[slowest] / ++greedy[slowest];
    }
    const int total = std::accumulate(greedy.begin(), greedy.end(), 0);
    const std::vector<int> found = allocate_threads(work_s, total);
    EXPECT_EQ(std::accumulate(found.begin(), found.end(), 0), total);
    EXPECT_EQ(bottleneck_s(work_s, found), std::ranges::max(item_s));
  }
}

// On 100,000 nodes with fanouts 10 and 5 and a cache of a tenth, over the first 100 steps.
class BglGains : public ::testing::Test {
 protected:
  SamplingCounts counts(const GraphConfig& config, int replicas) const {
    const Sampling sampling(
        *graph_, {.config = config, .hops = 2, .batch = 128, .seed = 1, .replicas = replicas});
    EXPECT_LE(training_imbalance(*graph_, sampling.owners, replicas), 0.1);
    SamplingCounts sum;
    for (int replica = 0; replica < replicas; ++replica) {
      SubgraphLoader loader(sampling, replica, 0);
      for (int64_t step = 0; step < 100; ++step) {
        loader.take(step);
      }
      sum += loader.counts();
    }
    return sum;
  }

  const std::shared_ptr<const Graph> graph_ =
      generate_communities({.nodes = 100'000, .features = 1}).graph;
};

TEST_F(BglGains, OrderingLetsFifoBeatTheStaticCache) {
  const double ordered = counts({}, 1).hit_ratio();
  const double random = counts({.ordering = "random"}, 1).hit_ratio();
  const double by_degree = counts({.cache_policy = "degree", .ordering = "random"}, 1).hit_ratio();
  EXPECT_LT(random, by_degree);
  EXPECT_GE(ordered, 1.5 * random);
  EXPECT_GT(ordered, by_degree);
  EXPECT_GT(ordered, counts({.cache_policy = "degree"}, 1).hit_ratio());
}

TEST_F(BglGains, ThePartitionerSavesThirtyPercentOfCrossPartitionRequests) {
  EXPECT_LE(10 * counts({}, 4).cross_partition,
            7 * counts({.partitioner = "random"}, 4).cross_partition);
}

}  // namespace
}  // namespace millrace::gnn
