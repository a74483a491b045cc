#include "millrace/methods/gnn/files.h"

#include <array>
#include <cstdlib>

#include "tests/methods/gnn/small_tables.h"

namespace millrace::gnn {
namespace {

Tables ogb_tables() {
  Tables small = small_tables();
  return {{"raw/edge.csv", small["edges.csv"]},
          {"raw/node-feat.csv", small["features.csv"]},
          {"raw/node-label.csv", small["labels.csv"]},
          {"raw/num-node-list.csv", "5\n"},
          {"raw/num-edge-list.csv", "6\n"},
          {"split/time/train.csv", small["train.csv"]},
          {"split/time/valid.csv", small["valid.csv"]},
          {"split/time/test.csv", small["test.csv"]}};
}

TEST(GraphFiles, DropLoopsAndDuplicatesAndKeepIsolatedAndUnlabelledNodes) {
  const LoadedGraph loaded = read_tables(small_tables());
  const Graph& graph = *loaded.graph;
  EXPECT_EQ(rows_of(graph.neighbours), (Rows{{1, 2, 3}, {0}, {0}, {0}, {}}));
  EXPECT_THAT(features_of(graph, {3, 4, 0, 1, 1}),
              ElementsAre(4, 1000, 5, 7, 1, 0.5, -2, 6, -2, 6));
  EXPECT_THAT(graph.labels, ElementsAre(0, 2, 1, kUnlabelled, 0));
  EXPECT_EQ(graph.num_classes, 3);
  EXPECT_EQ((Rows{graph.train, graph.validation, graph.test}), (Rows{{0, 1}, {2}, {4}}));
  EXPECT_THAT(loaded.notes, Contains(HasSubstr("left out of the training set: 1")));
}

TEST(GraphFiles, OtherSpellingsGiveTheSameGraph) {
  const std::vector<std::pair<std::string, std::string>> spellings = {
      {"edges.csv", "# from to\r\n0 1\r\n0\t 2\r\n\r\n3  0"},
      {"edges.csv", "\xEF\xBB\xBFMy graph\nsource;target\n0;1\n;\n\"0\";\"2\"\n0;3\n"},
      {"edges.csv", ",a,b\n0,0,1\n1,0,2\n2,0,3\n"},
      {"edges.csv", "0.0e+00,1.0\n0,2\n0,3\n"},
      {"edges.csv", "edge_id,source_id,target_id\n2,0,1\n3,0,2\n4,0,3\n"},
      {"edges.csv", "id,u,v\n2,0,1\n3,0,2\n4,0,3\n"},
      {"features.csv", "1\t0.5\n-2\t6\n0\t0\n4\t1,000\n5\t7\n"},
      {"features.csv", "paper_id,a,b\n4,5,7\n0,1,.5\n1,-2,6\n2,0,0\n3,4,1e3\n"},
      {"features.csv", "node,index,a,b\n4,0,5,7\n0,1,1,.5\n1,2,-2,6\n2,3,0,0\n3,4,4,1e3\n"},
      {"features.csv", "a,b,label\n1,.5,0\n-2,6,2\n0,0,1\n4,1e3,\n5,7,0\n"},
      {"labels.csv", ",paper_id,topic\n0,4,0\n1,0,0\n2,1,2\n3,2,1\n"},
      {"labels.csv", "3,\n4,0\n0,0\n1,2\n2,1\n"},
      {"edges.csv", "source,target\n-,-\n0,1\n0,2\n0,3\n"},
      {"train.csv", "Report\n\"\"\n0\n1\n"},
      {"features.csv", "node,features\n0,1,.5\n1,-2,6\n2,0,0\n3,4,1e3\n4,5,7\n"},
      {"train.csv", ",0\n2,0\n4,1\n"},
      {"features.csv", "1;0,5\n-2;6\n0;0\n4;1000\n5;7\n"},
      {"features.csv", ",0,1\n0,1,.5\n1,-2,6\n2,0,0\n3,4,1e3\n4,+5,7\n"},
      {"features.csv", "a\tNode\tb\n5\t4\t7\n1\t0\t0.5\n-2\t1\t6\n4\t3\t1e3\n0\t2\t0\n"},
      {"features.csv", "id,a,b\nnone,kg,m\n0,1,.5\n1,-2,6\n2,0,0\n3,4,1e3\n4,5,7\n"},
      {"labels.csv", "0\n2\n1\n#N/A\n0\n"},
      {"labels.csv", "Label\n0.0\n2.0\n1.0\n\"\"\n0\n"},
      {"labels.csv", "0\n2\n1\n-1\n0\n"},
      {"labels.csv", "4,0\n0,0\n1,2\n2,1\n"},
      {"labels.csv", "label,node\n0,4\n0,0\n2,1\n,3\n1,2\n"},
      {"labels.csv", "0 ant\n1 \"house cat\"\n2 bee\n4 ant\n"},
      {"train.csv", "node\n0\n1\n1\n"},
      {"valid.csv", "0\n0\n1\n0\n0\n"},
      {"valid.csv", "0.0e+00\n0.0e+00\n1.0e+00\n0.0e+00\n0.0e+00\n"},
      {"test.csv", "False\nFalse\nFalse\nFalse\nTrue\n"},
      {"test.csv", "test_mask\n0\n0\n0\n0\n1\n"},
      {"test.csv", ",0\n0,False\n1,False\n2,False\n3,False\n4,True\n"},
      {"valid.csv", "node,train_mask,val_mask\n4,0,0\n2,0,1\n0,1,0\n"},
      {"train.csv", "node,is_fraud\n0,0\n1,1\n3,0\n"}};
  for (const auto& [name, content] : spellings) {
    Tables tables = small_tables();
    tables["labels.csv"] = "0,0\n1,2\n2,1\n4,0\n";  // for features in any order
    tables[name] = content;
    EXPECT_EQ(read_tables(tables).graph->fingerprint, small_fingerprint()) << content;
  }
}

TEST(GraphFiles, ValuesOfEdgesAreIgnoredOnlyOnRequest) {
  for (const char* edges :
       {"weight,dst,src\n4,0,1\n4,0,2\n4,0,3\n", "0,1,0.5\n0,2,0.5\n0,3,0.5\n",
        "id,friend,weight\n1,0,4\n2,0,4\n3,0,4\n", "id,parent,depth\n1,0,4\n2,0,4\n3,0,4\n",
        "source,target\n0,1,4\n2,0,4\n3,0,4\n", "source,target\n0,1,4\n0,2,4\n0,3,4\n"}) {
    SCOPED_TRACE(edges);
    Tables tables = small_tables();
    tables["edges.csv"] = edges;
    EXPECT_THAT(rejection_of([&] { read_tables(tables); }),
                AllOf(HasSubstr("edges.csv:1: "), HasSubstr("no edge weights")));
    const GraphFiles keys{.source_column = edges[0] == 'w' ? "src" : "1", .target_column = "2"};
    EXPECT_EQ(read_tables(tables, keys).graph->fingerprint, small_fingerprint());
    EXPECT_EQ(read_tables(tables, {.edge_format = {.strict = false}}).graph->fingerprint,
              small_fingerprint());
  }
  Tables tables = ogb_tables();
  tables["raw/edge-feat.csv"] = "1\n";
  EXPECT_THAT(rejection_of([&] { read_tables(tables); }), HasSubstr("no edge features"));
}

TEST(GraphFiles, EveryTableIsInTheFingerprint) {
  for (const auto& [name, content] : Tables{{"edges.csv", "0,1\n0,2\n1,3\n"},
                                            {"features.csv", "1,0.5\n-2,6\n0,0\n4,1e3\n5,8\n"},
                                            {"labels.csv", "0\n2\n1\nnan\n1\n"},
                                            {"train.csv", "0\n"},
                                            {"test.csv", ""}}) {
    EXPECT_NE(read_with(name, content).graph->fingerprint, small_fingerprint()) << name;
  }
}

TEST(GraphFiles, NamedClassesAreSorted) {
  const LoadedGraph loaded =
      read_with("labels.csv", "Theory\nNeural Networks\nTheory\n\"\"\nLogic\n");
  EXPECT_THAT(loaded.graph->class_names, ElementsAre("Logic", "Neural Networks", "Theory"));
  EXPECT_THAT(loaded.graph->labels, ElementsAre(2, 1, 2, kUnlabelled, 0));
}

TEST(GraphFiles, MistakesAreReportedWithFileAndLine) {
  const std::vector<std::array<std::string, 3>> mistakes = {
      {"edges.csv", "0,1\n\n2,5\n",
       ":3: column 2: there is no node `5`; the nodes are numbered 0 to 4"},
      {"edges.csv", "0,1\n#REF!,1\n", ":2: column 1: there is no node `#REF!`"},
      {"edges.csv", "0,1\n#tag,1\n", ":2: cannot tell whether this line is a comment"},
      {"edges.csv", "-1,1\n", ":1: column 1: there is no node `-1`"},
      {"edges.csv", "0,1\n2\n", ":2: column 2: expected a node"},
      {"edges.csv", "a,b\n0,1\n2,1.5\n", ":3: column `b`: there is no node `1.5`"},
      {"edges.csv", "0,1\n2,1,3\n", ":2: expected 2 columns"},
      {"edges.csv", "0,0,0,1,1\n1,2,3,2,3\n", ":1: expected one edge per row"},
      {"edges.csv", "ann,bob\nbob,eve\n", ":1: column 1: there is no node `ann`"},
      {"edges.csv", "0,1\n\"2,1\n", ":2: a quote is opened"},
      {"features.csv", "1,2\n3\n", ":2: expected 2 columns as in the first row, found 1"},
      {"features.csv", "1,2\n3,4,5\n", ":2: expected 2 columns"},
      {"features.csv", "nan,nan\nnan,nan\n", ": no feature is left"},
      {"features.csv", "1,2\n3,1e39\n", ":2: column 2: expected a finite float32 number"},
      {"features.csv", "id,a\n1,2\n1,3\n", ":3: column `id`: node `1` is also on line 2"},
      {"features.csv", "a_id,b_id,c\n0,1,7\n1,0,7\n",
       ":1: cannot tell which of `a_id`, `b_id` holds the nodes' IDs; set data.id_column"},
      {"features.csv", "0,7\n1,7\n2,7\n3,7\n4,7\n", ":1: cannot tell whether the edges refer"},
      {"labels.csv", "EU\nAS\nNA\nEU\nAS\n", ":3: `NA` in column 1 may be a class"},
      {"features.csv", "", ": expected a row of features"},
      {"labels.csv", "0\n1\n", ": found 2 labels, but the features have 5 rows"},
      {"labels.csv", "0\n1\n0.5\n1\n1\n", ":3: column 1: expected a whole class number"},
      {"labels.csv", "0\n1\n1\nl\n1\n", ":4: column 1: expected a whole class number"},
      {"labels.csv", "0,1\n0,1\n", ":2: column 1: node `0` is also on line 1"},
      {"labels.csv", "0,1,1\n",
       ":1: cannot tell which of column 1, column 2, column 3 holds the label"},
      {"labels.csv", ",paper,label\n0,1,0\n1,0,1\n",
       ":1: cannot tell which of column 1, `paper` holds the nodes"},
      {"labels.csv", "node\n0\n1\n2\n3\n4\n", ":1: expected labels, found only column `node`"},
      {"edges.csv", "O,1\n0,2\n0,3\n", ":1: column 1: there is no node `O`"},
      {"labels.csv", "7,1\n", ":1: column 1: there is no node `7`"},
      {"test.csv", "4\n1\n", ":2: node `1` is also in the training set"},
      {"valid.csv", "0\n0\n1\n0\n", ": found a mask of 4 rows, but the graph has 5 nodes"},
      {"valid.csv", "9\n", ":1: column 1: there is no node `9`"}};
  for (const auto& mistake : mistakes) {
    Tables tables = small_tables();
    tables[mistake[0]] = mistake[1];
    // Broken edges may happen to fit the first feature.
    const GraphFiles keys{.fit = {.id_column = mistake[0] == "edges.csv" ? "none" : ""}};
    EXPECT_THAT(rejection_of([&] { read_tables(tables, keys); }),
                HasSubstr(mistake[0] + mistake[2]));
  }
  EXPECT_THAT(rejection_of([] { read_with("train.csv", "3\n"); }),
              HasSubstr("no labelled training node"));
}

TEST(GraphFiles, DoubtfulTablesGetANote) {
  EXPECT_THAT(read_with("edges.csv", "").notes, Contains(HasSubstr("has no edges")));
  EXPECT_THAT(read_with("labels.csv", "O,cat\n1,dog\n").notes, Contains(HasSubstr("as a header")));
}

TEST(GraphFiles, NormalizeBinaryFeaturesByDefault) {
  const std::string binary = "1,1\n0,0\n0,1\n1,0\n1,1\n";
  EXPECT_THAT(features_of(*read_with("features.csv", binary).graph, {0, 1, 2}),
              ElementsAre(0.5, 0.5, 0, 0, 0, 1));
  EXPECT_THAT(features_of(*read_with("features.csv", binary, {Normalization::kNone}).graph, {0}),
              ElementsAre(1, 1));
  const LoadedGraph signed_rows = read_tables(small_tables(), {}, {Normalization::kRows});
  EXPECT_THAT(features_of(*signed_rows.graph, {1}), ElementsAre(-0.25, 0.75));
  EXPECT_NE(signed_rows.graph->fingerprint, small_fingerprint());
}

TEST(GraphFiles, OgbLayoutHasCountsAndNamedSplits) {
  Tables tables = ogb_tables();
  for (const char* path : {"", "raw", "raw/", "raw/edge.csv"}) {
    EXPECT_EQ(read_tables(tables, {.path = path}).graph->fingerprint, small_fingerprint()) << path;
  }
  tables["split/other/train.csv"] = "4\n";
  EXPECT_THAT(rejection_of([&] { read_tables(tables); }),
              AllOf(HasSubstr("data.split"), HasSubstr("other, time")));
  EXPECT_THAT(read_tables(tables, {.split = "other"}).graph->train, ElementsAre(4));
  tables["raw/num-edge-list.csv"] = "7\n";
  EXPECT_THAT(rejection_of([&] { read_tables(tables, {.split = "time"}); }),
              HasSubstr("has 6 rows"));
  tables["raw/num-node-list.csv"] = "2\n3\n";
  EXPECT_THAT(rejection_of([&] { read_tables(tables, {.split = "time"}); }),
              HasSubstr("expected one graph"));
}

TEST(GraphFiles, TablesMayHaveAnyNameAndNoSplit) {
  const Tables tables = {{"links.txt", "0 1\n"}, {"x.txt", "2\n4\n"}, {"y.txt", "0\n1\n"}};
  const LoadedGraph loaded = read_tables(tables, {"links.txt", "x.txt", "y.txt"});
  EXPECT_EQ(loaded.graph->train.size(), 1U);
  EXPECT_EQ(loaded.graph->test.size(), 1U);
  EXPECT_THAT(rejection_of([&] {
                read_tables(tables, {"links.txt", "x.txt"});
              }),
              HasSubstr("set data.labels"));
  EXPECT_THAT(rejection_of([&] { read_tables(tables); }),
              HasSubstr("neither edges.csv nor raw/edge.csv"));
}

TEST(PublishedGraphs, CoraHasItsKnownSizes) {
  const char* folder = std::getenv("MILLRACE_GRAPHS");
  if (folder == nullptr) {
    GTEST_SKIP() << "MILLRACE_GRAPHS names no folder with Cora in the raw OGB layout";
  }
  const auto graph = read_graph_files({.path = std::string(folder) + "/cora"}).graph;
  EXPECT_EQ(graph->num_nodes(), 2708);
  EXPECT_EQ(graph->neighbours.columns.size(), 2 * 5278U);
  EXPECT_EQ(graph->features->width(), 1433);
  EXPECT_EQ(graph->num_classes, 7);
  EXPECT_THAT((std::vector{graph->train.size(), graph->validation.size(), graph->test.size()}),
              ElementsAre(140, 500, 1000));
  const std::vector<float> row = features_of(*graph, {2707});
  EXPECT_NEAR(std::accumulate(row.begin(), row.end(), 0.0), 1, 1e-6);
}

}  // namespace
}  // namespace millrace::gnn
