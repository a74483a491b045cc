// Graphs whose nodes have their own IDs, and the choice of their tables' columns.
#include <fmt/format.h>

#include "tests/methods/gnn/small_tables.h"

namespace millrace::gnn {
namespace {

// The graph of small_tables(), with ascending IDs in place of 0 to 4.
Tables renamed_tables(const std::vector<std::string>& ids, const std::string& header) {
  Tables tables = {{"edges.csv", "{0},{1}\n{2},{0}\n{0},{3}\n"},
                   {"features.csv", header + "{4},5,7\n{0},1,0.5\n{1},-2,6\n{3},4,1e3\n{2},0,0\n"},
                   {"labels.csv", "{1},2\n{0},0\n{2},1\n{4},0\n"},
                   {"train.csv", "{1}\n{0}\n"},
                   {"valid.csv", "{2}\n"},
                   {"test.csv", "{4}\n"}};
  for (auto& [name, text] : tables) {
    text = fmt::format(fmt::runtime(text), ids[0], ids[1], ids[2], ids[3], ids[4]);
  }
  return tables;
}

TEST(GraphColumns, NodesKeepTheirIds) {
  for (const std::vector<std::string>& ids : std::vector<std::vector<std::string>>{
           {"009", "35", "100", "1033", "9007199254740993"},
           {"ann", "bob", "cy", "dee", "eve"},
           {"Ann Lee", "Bob Ray", "Cy Fox", "Dee Orr", "Eve Ash"}}) {
    for (const char* header : {"id,a,b\n", "paper_id,a,b\n", "who,a,b\n", ",a,b\n", ""}) {
      SCOPED_TRACE(header + ids[0]);
      Tables tables = renamed_tables(ids, header);
      const LoadedGraph loaded = read_tables(tables);
      EXPECT_EQ(loaded.graph->fingerprint, small_fingerprint());
      EXPECT_EQ(loaded.ids.id(0), ids[0]);
      EXPECT_EQ(loaded.ids.find(ids[4]), 4);
      tables["edges.csv"].insert(0, "left,right\n");
      tables["labels.csv"] = "0\n0\n2\nnan\n1\n";  // in the order of the features
      EXPECT_EQ(read_tables(tables).graph->fingerprint, small_fingerprint());
    }
  }
}

TEST(GraphColumns, NumericIdsMatchByValue) {
  const NodeIds ids({"1,018", "7", "7.0"});
  EXPECT_EQ(ids.size(), 2);
  EXPECT_EQ(ids.find("1018"), 1);
  EXPECT_EQ(ids.find("7.000"), std::nullopt);
}

TEST(GraphColumns, UnknownNodesAreSkippedOnlyOnRequest) {
  Tables tables = renamed_tables({"1", "2", "3", "4", "5"}, "id,a,b\n");
  tables["edges.csv"] += "0,1\n";
  EXPECT_THAT(rejection_of([&] { read_tables(tables); }),
              AllOf(HasSubstr("edges.csv:4"), HasSubstr("data.skip_unknown_nodes")));
  EXPECT_EQ(read_tables(tables, {.skip_unknown_nodes = true}).graph->fingerprint,
            small_fingerprint());
}

TEST(GraphColumns, LinqsLayoutHasMixedIdsAndDanglingCitations) {
  const Tables tables = {{"seer.content", "lee97\t0\t1\tML\n35\t1\t0\tAI\n40\t1\t1\tAI\n"},
                         {"seer.cites", "lee97\t35\n35\tlost\n35\t40\n40\t35\n"}};
  for (const char* path : {"", "seer.cites", "seer.content"}) {
    const LoadedGraph loaded = read_tables(tables, {.path = path});
    EXPECT_EQ(loaded.ids.id(2), "lee97");
    EXPECT_EQ(rows_of(loaded.graph->neighbours), (Rows{{1, 2}, {0}, {0}}));
    EXPECT_THAT(features_of(*loaded.graph, {0, 1, 2}), ElementsAre(1, 0, 0.5, 0.5, 0, 1));
    EXPECT_THAT(loaded.graph->labels, ElementsAre(0, 0, 1));
    EXPECT_THAT(loaded.notes, Contains(HasSubstr("warning: seer.cites:2: skipped 1 of 4 rows")));
  }
}

TEST(GraphColumns, AnEdgeListNeedsNoFeatures) {
  Tables tables = {{"mail.txt", "# Nodes: 3\n# FromNodeId\tToNodeId\n30\t4\n4\t100\n"},
                   {"mail-department-labels.txt", "4 1\n30 0\n7 1\n"}};
  const LoadedGraph loaded = read_tables(tables, {.path = "mail.txt"});
  EXPECT_EQ(rows_of(loaded.graph->neighbours), (Rows{{2, 3}, {}, {0}, {0}}));
  EXPECT_THAT(loaded.graph->labels, ElementsAre(1, 1, 0, kUnlabelled));
  EXPECT_THAT(features_of(*loaded.graph, {2}), ElementsAre(0, 0, 1, 0));
  for (int node = 0; node < 3000; ++node) {
    tables["mail.txt"] += fmt::format("4\t{}\n", node);
  }
  const auto large = read_tables(tables, {.path = "mail.txt"}).graph;
  EXPECT_EQ(large->features->width(), 128);
  EXPECT_NE(features_of(*large, {1}), features_of(*large, {2}));
}

TEST(GraphColumns, OneTableHoldsNamesTextMissingValuesAndLabels) {
  const Tables tables = {
      {"edges.csv", "via,a,b\ncy,ann,bob\n"},
      {"nodes.csv", "name,club,age,sex,shoe\nann,x,20,f,5\nbob,y,NA,m,9\ncy,,40,m,8\n"}};
  EXPECT_THAT(rejection_of([&] { read_tables(tables); }), HasSubstr("data.label_column"));
  const LoadedGraph loaded =
      read_tables(tables, {.fit = {.label_column = "club", .drop_columns = {"-1"}},
                           .source_column = "a",
                           .target_column = "3"});
  EXPECT_THAT(features_of(*loaded.graph, {0, 1}), ElementsAre(20, 1, 0, 30, 0, 1));
  EXPECT_THAT(loaded.graph->labels, ElementsAre(0, 1, kUnlabelled));
  EXPECT_EQ(rows_of(loaded.graph->neighbours), (Rows{{1}, {0}, {}}));
  EXPECT_THAT(loaded.notes, Contains(HasSubstr("label: `club`; ID: `name`; ignored: `shoe`")));
  EXPECT_THAT(loaded.notes, Contains(HasSubstr("1 in `age`")));
}

TEST(GraphColumns, AMatrixMayHaveMissingValues) {
  for (const std::string marker : {"", "nan"}) {
    const LoadedGraph loaded = read_with("features.csv", "1,2\n1,2\n3,2\n3,2\n" + marker + ",7\n");
    EXPECT_THAT(features_of(*loaded.graph, {4}), ElementsAre(2, 7));
  }
}

TEST(GraphColumns, AFeatureThatEqualsTheLabelGetsAWarning) {
  Tables tables = {{"edges.csv", "0,1\n"}, {"features.csv", "a,topic\n"}};
  for (int node = 0; node < 12; ++node) {
    tables["features.csv"] += fmt::format("{},t{}\n", node % 2, node % 3);
    tables["labels.csv"] += fmt::format("t{}\n", node % 3);
  }
  EXPECT_THAT(read_tables(tables).notes,
              Contains(HasSubstr("`topic` is a feature, but equals the label")));
}

LoadedGraph read_as_trained(const Tables& trained, const Tables& changed) {
  const Document stored =
      parse_json(to_json(graph_encoding_to_value(read_tables(trained).encoding), -1), "stored");
  Reader reader(stored);
  const GraphEncoding encoding = graph_encoding_from(reader);
  return read_tables(changed, {}, {.stored = &encoding});
}

TEST(GraphEncoding, KeepsColumnsCategoriesMeansAndClasses) {
  const Tables trained = {{"edges.csv", "1,2\n"},
                          {"nodes.csv", "id,age,sex,label\n1,20,f,x\n2,NA,m,y\n3,40,m,y\n"}};
  EXPECT_EQ(read_as_trained(trained, trained).graph->fingerprint,
            read_tables(trained).graph->fingerprint);
  Tables changed = trained;
  changed["nodes.csv"] = "label,sex,id,age\nx,f,1,20\ny,m,2,NA\ny,m,3,40\nnew,d,4,90\n";
  const LoadedGraph loaded = read_as_trained(trained, changed);
  EXPECT_THAT(features_of(*loaded.graph, {1, 3}), ElementsAre(30, 0, 1, 90, 0, 0));
  EXPECT_THAT(loaded.graph->labels, ElementsAre(0, 1, 1, kUnlabelled));
  EXPECT_THAT(loaded.notes, Contains(HasSubstr("not trained on these classes: `new`")));
}

TEST(GraphEncoding, KeepsTheNormalizationAndTheSizesOfAMatrix) {
  const Tables trained = {
      {"edges.csv", "0,1\n"}, {"features.csv", "1,1\n1,0\n"}, {"labels.csv", "0\n2\n"}};
  Tables changed = {
      {"edges.csv", "0,1\n"}, {"features.csv", "1,1\n1,3\n"}, {"labels.csv", "0\n1\n"}};
  const auto graph = read_as_trained(trained, changed).graph;
  EXPECT_THAT(features_of(*graph, {0, 1}), ElementsAre(0.5, 0.5, 0.25, 0.75));
  EXPECT_EQ(graph->num_classes, 3);
  changed["features.csv"] = "1,1,1\n1,0,0\n";
  EXPECT_THAT(rejection_of([&] { read_as_trained(trained, changed); }),
              HasSubstr("trained on 2 features"));
}

TEST(GraphEncoding, WithoutFeaturesTheNodesMustStayTheSame) {
  const Tables trained = {{"edges.csv", "5,6\n6,7\n"}, {"labels.csv", "5,0\n6,1\n"}};
  Tables changed = trained;
  changed["edges.csv"] += "5,7\n";
  EXPECT_EQ(read_as_trained(trained, changed).graph->neighbours.degree(0), 2);
  changed["edges.csv"] = "5,6\n6,4\n";
  EXPECT_THAT(rejection_of([&] { read_as_trained(trained, changed); }), HasSubstr("same nodes"));
}

TEST(GraphColumns, WithoutDetectionTablesAreReadAsByEarlierReleases) {
  Tables tables = small_tables();
  tables["features.csv"] = "paper_id\ta\n4\t1,000\n3\t0.5\n2\t1\n1\t1\n0\t1\n";
  tables["edges.csv"] = "edge_id,source_id,target_id\n0,1,2\n";
  const auto graph = read_tables(tables, {.detect = false, .edge_format = {.strict = false}}).graph;
  EXPECT_THAT(features_of(*graph, {0, 1}), ElementsAre(4, 1, 3, 0.5));
  EXPECT_EQ(rows_of(graph->neighbours), (Rows{{1}, {0}, {}, {}, {}}));
}

}  // namespace
}  // namespace millrace::gnn
