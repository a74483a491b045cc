#include "millrace/methods/gnn/torch/data/graph_dataset.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <array>
#include <memory>

#include "millrace/data/class_notes.h"
#include "millrace/methods/gnn/communities.h"
#include "millrace/methods/gnn/torch/method_data.h"
#include "tests/support/files_and_output.h"

namespace millrace::testing {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;

DataSplits load_graph_data(const std::string& name, const std::string& toml) {
  const Document document = parse_toml(toml, "options");
  Reader reader(document);
  DataSplits splits = find_dataset(name).make(reader, 1);
  reader.finish();
  return splits;
}

std::string graph_data_error(const std::string& toml) {
  try {
    load_graph_data("graph", toml);
  } catch (const Error& error) {
    return error.what();
  }
  return "accepted";
}

// Returns the option that names the folder.
std::string write_small_graph(const TemporaryFolder& folder) {
  folder.write("edges.csv", "0,1\n1,2\n");
  folder.write("features.csv", "1,1\n0,1\n1,0\n0,0\n");
  folder.write("labels.csv", "dog\ncat\ndog\ncat\n");
  folder.write("train.csv", "0\n2\n3\n");
  folder.write("test.csv", "1\n");
  return "path = '" + folder.path() + "'\n";
}

TEST(GraphDataset, SamplesAreTheNodesOfASplit) {
  const TemporaryFolder folder;
  const DataSplits data = load_graph_data("graph", write_small_graph(folder));
  ASSERT_NE(gnn::graph_of(*data.train), nullptr);
  EXPECT_EQ(gnn::graph_of(*data.train), gnn::graph_of(*data.test));
  EXPECT_THAT(data.train->input().sample_shape, ElementsAre(2));
  EXPECT_THAT(class_notes(data),
              ElementsAre("2 classes in 3 training and 1 test samples: `cat` (2), `dog` (2)"));
  const std::array<int64_t, 2> indices = {2, 0};
  const Batch batch = data.train->get(indices.data(), 2, at::kDouble);
  const double* input = batch.input.data_ptr<double>();
  const int64_t* target = batch.target.data_ptr<int64_t>();
  EXPECT_THAT(std::vector<double>(input, input + 4), ElementsAre(0, 0, 0.5, 0.5));
  EXPECT_THAT(std::vector<int64_t>(target, target + 2), ElementsAre(0, 1));
}

TEST(GraphDataset, AReleasedGraphLeavesItsDescriptionAndTheKeptNodes) {
  const TemporaryFolder folder;
  DataSplits data = load_graph_data("graph", write_small_graph(folder));
  const std::string fingerprint = data.train->fingerprint();
  const std::weak_ptr<const gnn::FeatureTable> features = gnn::graph_of(*data.train)->features;
  release_graph(data, [](gnn::Node node) { return node >= 2; });
  EXPECT_TRUE(features.expired());
  EXPECT_EQ(gnn::graph_of(*data.test), nullptr);
  EXPECT_EQ(data.train->size(), 3);
  EXPECT_EQ(data.train->fingerprint(), fingerprint);
  EXPECT_EQ(data.train->class_name(1), "dog");
  const NodeSplits splits = node_splits(*data.test);
  EXPECT_EQ(splits.num_nodes, 4);
  EXPECT_THAT(std::vector<gnn::Node>(splits.train.begin(), splits.train.end()), ElementsAre(2, 3));
  EXPECT_TRUE(splits.test.empty());
  const int64_t index = 0;
  EXPECT_THROW(data.train->get(&index, 1, at::kFloat), Error);
}

TEST(GraphDataset, ReadsTheNodesToPredictByTheirNames) {
  const TemporaryFolder folder;
  folder.write("edges.csv", "Eve Ash,Ann Lee\nAnn Lee,Bob Ray\n");
  folder.write("labels.csv", "Eve Ash,x\nBob Ray,y\n");
  folder.write("new.csv", "Eve Ash\nAnn Lee\n");
  DataSplits data = load_graph_data("graph", "path = '" + folder.path() + "'");
  release_graph(data, [](gnn::Node) { return true; });
  const InputSamples samples = data.train->preprocessor()->read(folder.path("new.csv"));
  EXPECT_THAT(samples.ids, ElementsAre("Eve Ash", "Ann Lee"));
  const int64_t* nodes = samples.input.data_ptr<int64_t>();
  EXPECT_THAT(std::vector<int64_t>(nodes, nodes + 2), ElementsAre(2, 0));
  EXPECT_EQ(node_ids(*data.train).id(1), "Bob Ray");
}

TEST(GraphDataset, OptionsAreAppliedAndChecked) {
  const TemporaryFolder folder;
  const std::string path = write_small_graph(folder);
  const auto fingerprint = [&](const std::string& more) {
    return load_graph_data("graph", path + more).train->fingerprint();
  };
  EXPECT_EQ(fingerprint(""), fingerprint("normalize = 'rows'"));
  EXPECT_NE(fingerprint(""), fingerprint("normalize = 'none'"));
  EXPECT_THAT(graph_data_error(path + "normalize = 'l2'"),
              HasSubstr("expected auto, rows or none"));
  EXPECT_THAT(graph_data_error("split = 'public'"), HasSubstr("set data.path"));
  EXPECT_THAT(graph_data_error("path = 'g.safetensors'\nsplit = 'a'"),
              HasSubstr("holds the whole graph"));
  EXPECT_THAT(graph_data_error("path = 'g.safetensors'"),
              HasSubstr("g.safetensors: cannot be opened"));
}

TEST(GraphDataset, KeysDecideTheFormatOfEachTable) {
  const TemporaryFolder folder;
  std::string keys = write_small_graph(folder);
  const std::string expected = load_graph_data("graph", keys).train->fingerprint();
  folder.write("edges.csv", "2:3\n0:1\n1:2\n");
  EXPECT_THAT(graph_data_error(keys), HasSubstr("data.edge_separator"));
  keys += "edge_separator = ':'\nedge_header = true\n";
  folder.write("labels.csv", "pet\ndog\ncat\ndog\ncat\n");
  EXPECT_THAT(graph_data_error(keys), HasSubstr("data.label_header"));
  keys += "label_header = true\nsplit_header = true\n";
  folder.write("train.csv", "0\n0\n2\n3\n");
  folder.write("test.csv", "0\n1\n");
  EXPECT_EQ(load_graph_data("graph", keys).train->fingerprint(), expected);
}

TEST(GraphDataset, CommunitiesTakeTheirOptionsAndMayHaveNoTestSet) {
  const DataSplits data = load_graph_data(
      "communities",
      "nodes = 90\nclasses = 3\ncommunity_size = 10\ndegree = 4\nmixing = 0.3\nfeatures = 5\n"
      "noise = 0.5\ntrain_share = 0.5\ntest_share = 0");
  const gnn::CommunityOptions same{90, 3, 10, 4, 0.3, 5, 0.5, 1, {0.5, 0, 1}};
  EXPECT_EQ(data.train->fingerprint(), gnn::generate_communities(same).graph->fingerprint);
  EXPECT_EQ(data.train->size(), 45);
  EXPECT_EQ(data.test, nullptr);
}

TEST(GraphDataset, WordNetTakesItsOptions) {
  const TemporaryFolder folder;
  folder.write("data.noun",
               "00000010 05 n 01 cat 0 000 | a pet\n00000020 05 n 01 dog 0 000 | a pet\n");
  const DataSplits data =
      load_graph_data("wordnet", "nouns_only = true\nfeatures = 7\npath = '" + folder.path() + "'");
  EXPECT_THAT(data.train->input().sample_shape, ElementsAre(7));
  EXPECT_EQ(data.train->class_name(0), "noun.animal");
}

}  // namespace
}  // namespace millrace::testing
