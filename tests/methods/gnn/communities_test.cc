#include "millrace/methods/gnn/communities.h"

#include <algorithm>
#include <cmath>
#include <set>

#include "tests/methods/gnn/graph_checks.h"

namespace millrace::gnn {
namespace {

TEST(Communities, HaveTheAskedDegreeMixingAndClasses) {
  const auto graph = generate_communities({.nodes = 8000, .degree = 7, .mixing = 0.2}).graph;
  // About 1% of the edges are duplicates or self-loops.
  EXPECT_NEAR(static_cast<double>(graph->neighbours.columns.size()) / 8000, 6.9, 0.1);
  EXPECT_NEAR(homophily(*graph), 0.8 + 0.2 / 8,
              0.015);  // 5 standard deviations, and the duplicates
  for (int label = 0; label < 8; ++label) {
    EXPECT_EQ(std::ranges::count(graph->labels, label), 1000);
  }
  EXPECT_EQ(rows_of(transpose(graph->neighbours, 8000)), rows_of(graph->neighbours));
}

TEST(Communities, FeaturesAreAClassPatternPlusNoise) {
  const auto clean = generate_communities({.nodes = 2000, .features = 5, .noise = 0}).graph;
  const auto noisy = generate_communities({.nodes = 2000, .features = 5, .noise = 2}).graph;
  for (Node node = 1; node < 50; ++node) {
    EXPECT_EQ(features_of(*clean, {node}) == features_of(*clean, {0}),
              clean->labels[node] == clean->labels[0]);
  }
  const std::vector<float> patterns = all_features(*clean);
  const std::vector<float> values = all_features(*noisy);
  double squares = 0;
  for (std::size_t i = 0; i < values.size(); ++i) {
    squares += std::pow(values[i] - patterns[i], 2);
  }
  EXPECT_NEAR(std::sqrt(squares / 10'000), 2, 0.05);  // 5 standard deviations
  EXPECT_EQ(features_of(*noisy, {1999}), std::vector(values.end() - 5, values.end()));
}

TEST(Communities, DependOnTheSeedAndTheOptions) {
  const auto fingerprint = [](const CommunityOptions& options) {
    return generate_communities(options).graph->fingerprint;
  };
  EXPECT_EQ(fingerprint({.nodes = 60}), fingerprint({.nodes = 60}));
  EXPECT_NE(fingerprint({.nodes = 60}), fingerprint({.nodes = 60, .seed = 1}));
  EXPECT_NE(fingerprint({.nodes = 60}), fingerprint({.nodes = 60, .noise = 2}));
}

TEST(Communities, RejectOptionsOutOfRange) {
  EXPECT_THAT(rejection_of([] { generate_communities({.nodes = 5}); }),
              HasSubstr("data.classes: expected 1 to 5"));
  EXPECT_THAT(rejection_of([] { generate_communities({.degree = 1LL << 60}); }),
              HasSubstr("data.degree"));
  EXPECT_THAT(rejection_of([] { generate_communities({.mixing = 1.5}); }),
              HasSubstr("data.mixing"));
  EXPECT_THAT(rejection_of([] {
                generate_communities({.split = {0.9, 0.2}});
              }),
              HasSubstr("data.train_share"));
}

TEST(RandomSplit, HasTheSharesAndATestSetThatIgnoresTheTrainingShare) {
  const auto graph = generate_communities({.nodes = 200}).graph;
  const auto scarce = generate_communities({.nodes = 200, .split = {.train_share = 0.05}}).graph;
  std::set<Node> all(graph->train.begin(), graph->train.end());
  all.insert(graph->validation.begin(), graph->validation.end());
  all.insert(graph->test.begin(), graph->test.end());
  EXPECT_THAT(
      (std::vector{graph->train.size(), graph->validation.size(), graph->test.size(), all.size()}),
      ElementsAre(120, 40, 40, 200));
  EXPECT_EQ(scarce->train.size(), 10U);
  EXPECT_EQ(scarce->test, graph->test);
  EXPECT_NE(generate_communities({.nodes = 200, .split = {.seed = 1}}).graph->test, graph->test);
}

}  // namespace
}  // namespace millrace::gnn
