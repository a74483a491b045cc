#include "millrace/methods/gnn/wordnet.h"

#include "tests/methods/gnn/graph_checks.h"
#include "tests/support/files_and_output.h"

namespace millrace::gnn {
namespace {

constexpr const char* kNouns =
    "  1 The licence.\n"
    "00000010 05 n 02 cat 0 puss 0 002 @ 00000020 n 0000 + 00000010 v 0101 | A pet; a \"PET\" that "
    "purrs\n"
    "00000020 03 n 01 animal 0 000 | pet\n";

LoadedGraph read_small_wordnet(const std::string& nouns, bool nouns_only = false) {
  const TemporaryFolder folder;
  folder.write("data.noun", nouns);
  folder.write("data.verb", "00000010 32 v 01 mew 0 001 & 00000030 s 0000 01 + 02 00 | cry\n");
  folder.write("data.adj", "00000030 00 s 01 loud 0 000 | noisy\n");
  folder.write("data.adv", "");
  return read_wordnet({.folder = folder.path(), .nouns_only = nouns_only, .features = 1000});
}

TEST(WordNet, PointersAreEdgesAndGlossWordsAreFeatures) {
  const auto graph = read_small_wordnet(kNouns).graph;
  EXPECT_EQ(rows_of(graph->neighbours), (Rows{{1, 2}, {0}, {0, 3}, {2}}));
  EXPECT_THAT(graph->class_names,
              ElementsAre("adj.all", "noun.Tops", "noun.animal", "verb.communication"));
  EXPECT_THAT(graph->labels, ElementsAre(2, 1, 3, 0));
  const std::vector<float> cat = features_of(*graph, {0});
  const std::vector<float> animal = features_of(*graph, {1});
  EXPECT_THAT(cat, AllOf(Contains(0.5F).Times(4), Contains(0.0F).Times(996)));
  EXPECT_EQ(std::inner_product(cat.begin(), cat.end(), animal.begin(), 0.0), 0.5);
  EXPECT_EQ(rows_of(read_small_wordnet(kNouns, true).graph->neighbours), (Rows{{1}, {0}}));
}

TEST(WordNet, MissingAndDamagedFilesAreReported) {
  const TemporaryFolder empty;
  EXPECT_THAT(rejection_of([&] { read_wordnet({.folder = empty.path()}); }),
              HasSubstr("wordnet-base"));
  for (const char* line : {"00000030 05 n 01 dog 0 001 @ 00000099 n 0000 | no such synset",
                           "00000030 45 n 01 dog 0 000 | no such class",
                           "00000020 05 n 01 dog 0 000 | twice", "00000030 05 n 01 dog"}) {
    EXPECT_THAT(rejection_of([&] { read_small_wordnet(std::string(kNouns) + line); }),
                HasSubstr("data.noun:4: "));
  }
}

TEST(WordNet, DebiansFilesHaveTheKnownSizes) {
  if (!std::filesystem::exists(WordNetOptions().folder)) {
    GTEST_SKIP() << "Debian's package wordnet-base is not installed";
  }
  const auto graph = read_wordnet({}).graph;
  EXPECT_EQ(graph->num_nodes(), 117'659);
  EXPECT_EQ(graph->neighbours.columns.size(), 2 * 183'789U);  // without 9 self-loops
  EXPECT_EQ(graph->num_classes, 45);
  EXPECT_NEAR(homophily(*graph), 0.709, 0.001);
}

}  // namespace
}  // namespace millrace::gnn
