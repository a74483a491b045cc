#include "millrace/methods/gnn/arrays.h"

#include <fmt/format.h>

#include <cmath>

#include "tests/methods/gnn/graph_checks.h"
#include "tests/support/files_and_output.h"

namespace millrace::gnn {
namespace {

struct SmallArrays {
  std::vector<int64_t> edge_index = {0, 1, 2, 2, 1, 0, 2, 0};
  std::vector<float> x = {1, 2, 3, 4, 5, 6, 7, 8};
  std::vector<int64_t> y = {1, 0, -100, 1};
  std::vector<uint8_t> train = {1, 1, 0, 0};
  std::vector<uint8_t> test = {0, 0, 0, 1};

  LoadedGraph load() const {
    return graph_from_arrays(
        {.edge_index = edge_index, .x = x, .y = y, .train_mask = train, .test_mask = test});
  }
};

class StoredArrays {
 public:
  template <typename Stored, typename T>
  StoredArrays& add(const char* name, const char* dtype, const char* shape,
                    const std::vector<T>& values) {
    const std::vector<Stored> stored(values.begin(), values.end());
    const std::size_t begin = payload_.size();
    payload_.append(reinterpret_cast<const char*>(stored.data()), stored.size() * sizeof(Stored));
    header_ += fmt::format(R"({}"{}":{{"dtype":"{}","shape":[{}],"data_offsets":[{},{}]}})",
                           header_.empty() ? "{" : ",", name, dtype, shape, begin, payload_.size());
    return *this;
  }

  LoadedGraph load() const {
    const uint64_t length = header_.size() + 1;
    const std::string start(reinterpret_cast<const char*>(&length), sizeof(length));
    const TemporaryFolder folder;
    return read_graph_arrays(folder.write("g.safetensors", start + header_ + "}" + payload_));
  }

 private:
  std::string header_;
  std::string payload_;
};

TEST(GraphArrays, GiveACheckedGraphThatOutlivesThem) {
  const auto graph = SmallArrays().load().graph;
  EXPECT_EQ(rows_of(graph->neighbours), (Rows{{1, 2}, {0}, {0}, {}}));
  EXPECT_EQ(all_features(*graph), SmallArrays().x);
  EXPECT_THAT(graph->labels, ElementsAre(1, 0, kUnlabelled, 1));
  EXPECT_EQ((Rows{graph->train, graph->validation, graph->test}), (Rows{{0, 1}, {}, {3}}));
}

TEST(GraphArrays, MistakesNameTheArrayAndTheIndex) {
  const auto rejection = [](const SmallArrays& arrays) {
    return rejection_of([&] { arrays.load(); });
  };
  EXPECT_THAT(rejection({.edge_index = {0, 1, 1, 4}}),
              HasSubstr("edge_index: edge 1 joins nodes 1 and 4"));
  EXPECT_THAT(rejection({.edge_index = {-1, 1}}), HasSubstr("edge_index: edge 0"));
  EXPECT_THAT(rejection({.edge_index = {0, 1, 1}}), HasSubstr("edge_index: expected the shape"));
  EXPECT_THAT(rejection({.x = {1, 2, NAN, 4}}), HasSubstr("x: feature 0 of node 2 is nan"));
  EXPECT_THAT(rejection({.x = {1, 2, 3}}), HasSubstr("x: expected a row for each of the 4"));
  EXPECT_THAT(rejection({.x = {}}), HasSubstr("found 4 with 0"));
  EXPECT_THAT(rejection({.y = {0, kMaxClasses, 0, 0}}), HasSubstr("y: node 1 has label 100000"));
  EXPECT_THAT(rejection({.train = {1}}), HasSubstr("train_mask: expected a value for each"));
  EXPECT_THAT(rejection({.test = {0, 1, 0, 0}}),
              HasSubstr("test_mask: node 1 is also in the training set"));
}

TEST(GraphArrays, AFileGivesTheSameGraphInAnyDtype) {
  const SmallArrays arrays;
  StoredArrays usual;
  usual.add<int64_t>("edge_index", "I64", "2,4", arrays.edge_index)
      .add<float>("x", "F32", "4,2", arrays.x)
      .add<int64_t>("y", "I64", "4", arrays.y);
  StoredArrays other;
  other.add<int8_t>("y", "I8", "4,1", arrays.y)
      .add<double>("x", "F64", "4,2", arrays.x)
      .add<int32_t>("edge_index", "I32", "2,4", arrays.edge_index);
  for (StoredArrays file : {usual, other}) {
    file.add<uint8_t>("test_mask", "BOOL", "4", arrays.test)
        .add<int16_t>("train_mask", "I16", "4", arrays.train);
    EXPECT_EQ(file.load().graph->fingerprint, arrays.load().graph->fingerprint);
  }
  for (const char* name : {"edge_weight", "valid_mask"}) {
    EXPECT_THAT(
        rejection_of([&] { StoredArrays(usual).add<float>(name, "F32", "4", arrays.y).load(); }),
        HasSubstr(fmt::format("{}: the graph models use only", name)));
  }
}

TEST(GraphArrays, MistakesInAFileNameIt) {
  const SmallArrays arrays;
  StoredArrays file;
  file.add<float>("x", "F32", "4,2", arrays.x);
  EXPECT_THAT(rejection_of([&] { file.load(); }),
              HasSubstr("g.safetensors: edge_index: the file has no such array"));
  EXPECT_THAT(
      rejection_of([&] {
        StoredArrays(file).add<int64_t>("edge_index", "I64", "4,2", arrays.edge_index).load();
      }),
      HasSubstr("expected the shape [2, edges], found I64 [4, 2]"));
  file.add<int64_t>("edge_index", "I64", "2,4", arrays.edge_index)
      .add<float>("y", "F32", "4", arrays.y);
  EXPECT_THAT(rejection_of([&] { file.load(); }), HasSubstr("y: expected integers, found F32"));
}

}  // namespace
}  // namespace millrace::gnn
