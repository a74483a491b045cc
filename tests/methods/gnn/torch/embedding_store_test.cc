// Embedding stores on the path 0 - 1 - 2 - 3, with one value per row.
#include "millrace/methods/gnn/torch/runtime/embedding_store.h"

#include <ATen/ops/tensor.h>
#include <gmock/gmock.h>

#include <cstddef>
#include <vector>

#include "millrace/methods/gnn/graph_plan.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;

StoreFormat one_value() { return {.width = 1, .dtype = at::kDouble}; }

gnn::Partition path_partition(const gnn::Division& division) {
  const gnn::Adjacency path{{0, 1, 3, 5, 6}, {1, 0, 2, 1, 3, 2}};
  return gnn::partition_of(path, division, 0);
}

at::Tensor column(const std::vector<double>& values) {
  return at::tensor(values, at::kDouble).view({-1, 1});
}

std::vector<double> column_values(const at::Tensor& rows) {
  const at::Tensor dense = rows.contiguous();
  const auto* first = dense.const_data_ptr<double>();
  return {first, first + dense.numel()};
}

TEST(EmbeddingStore, CopiesNothingWithoutAHalo) {
  const gnn::Partition partition = path_partition({1, 1, {0, 0, 0, 0}});
  const gnn::Chunk& chunk = partition.chunks[0];
  const auto store = make_embedding_store(partition, one_value(), {});
  const at::Tensor rows = column({1, 2, 3, 4});
  EXPECT_EQ(store->sources(chunk, rows).data_ptr(), rows.data_ptr());
  store->add_gradients(chunk, rows);
  EXPECT_EQ(store->take_gradients(chunk).data_ptr(), rows.data_ptr());
  EXPECT_TRUE(store->state().empty());
}

TEST(EmbeddingStore, HaloRowsAreZeroAndThenTheLatestReceived) {
  const gnn::Partition partition = path_partition({2, 1, {0, 0, 1, 1}});
  const gnn::Chunk& chunk = partition.chunks[0];
  const gnn::HaloRows& link = chunk.halo.at(0);
  const auto store = make_embedding_store(partition, one_value(), {});
  EXPECT_THAT(column_values(boundary_rows(chunk, link, column({1, 2}))), ElementsAre(2));

  const at::Tensor first = store->sources(chunk, column({1, 2}));
  store->put_halo_rows(link, column({7}));
  store->put_halo_rows(link, column({8}));
  EXPECT_THAT(column_values(store->sources(chunk, column({3, 4}))), ElementsAre(3, 4, 8));
  EXPECT_THAT(column_values(first), ElementsAre(1, 2, 0)) << "a stash may still hold it";
}

TEST(EmbeddingStore, PeerGradientsCountFromTheNextTake) {
  const gnn::Partition partition = path_partition({2, 1, {0, 0, 1, 1}});
  const gnn::Chunk& chunk = partition.chunks[0];
  const gnn::HaloRows& link = chunk.halo.at(0);
  const auto store = make_embedding_store(partition, one_value(), {});
  store->add_gradients(chunk, column({1, 2, 3}));
  EXPECT_THAT(column_values(store->take_halo_gradients(link)), ElementsAre(3));
  EXPECT_THAT(column_values(store->take_gradients(chunk)), ElementsAre(1, 2));

  store->add_boundary_gradients(link, column({10}));  // late, as under PipeGCN
  store->add_gradients(chunk, column({4, 5, 6}));
  EXPECT_THAT(column_values(store->take_gradients(chunk)), ElementsAre(4, 15));

  store->add_gradients(chunk, column({1, 2, 3}));
  store->add_boundary_gradients(link, column({20}));  // in time
  EXPECT_THAT(column_values(store->take_gradients(chunk)), ElementsAre(1, 22));
}

TEST(EmbeddingStore, SmoothsWhatThePlanSays) {
  const gnn::Partition partition = path_partition({2, 1, {0, 0, 1, 1}});
  const gnn::Chunk& chunk = partition.chunks[0];
  const gnn::HaloRows& link = chunk.halo.at(0);
  struct Case {
    HaloSmoothing smoothing;
    double feature;
    double gradient;
  };
  for (const Case& each :
       {Case{HaloSmoothing::kNothing, 8, 8}, Case{HaloSmoothing::kFeatures, 5, 8},
        Case{HaloSmoothing::kGradients, 8, 5}, Case{HaloSmoothing::kBoth, 5, 5}}) {
    const GraphPlan plan{
        .method = GraphMethod::kPipeGcn, .smoothing = each.smoothing, .gamma = 0.75};
    const auto first = make_embedding_store(partition, one_value(), plan);
    first->put_halo_rows(link, column({4}));
    first->add_boundary_gradients(link, column({4}));

    // The second reception goes to a store that has only the first one's state.
    const auto second = make_embedding_store(partition, one_value(), plan);
    const auto saved = first->state();
    const auto loaded = second->state();
    for (std::size_t i = 0; i < saved.size(); ++i) {
      loaded.at(i).second.copy_(saved[i].second);
    }
    second->put_halo_rows(link, column({8}));
    second->add_boundary_gradients(link, column({8}));
    EXPECT_THAT(column_values(second->sources(chunk, column({0, 0}))),
                ElementsAre(0, 0, each.feature));
    second->add_gradients(chunk, column({0, 0, 0}));
    EXPECT_THAT(column_values(second->take_gradients(chunk)), ElementsAre(0, each.gradient));
  }
}

TEST(EmbeddingStore, LaterChunksAreHistorical) {
  const gnn::Partition partition = path_partition({1, 2, {0, 0, 1, 1}});
  const gnn::Chunk& left = partition.chunks[0];   // sources 0, 1, 2
  const gnn::Chunk& right = partition.chunks[1];  // sources 2, 3, 1
  const auto store = make_embedding_store(partition, one_value(), {});
  EXPECT_THAT(column_values(store->sources(left, column({1, 2}))), ElementsAre(1, 2, 0));
  EXPECT_THAT(column_values(store->sources(right, column({3, 4}))), ElementsAre(3, 4, 2));
  store->add_gradients(right, column({1, 2, 4}));
  EXPECT_THAT(column_values(store->take_gradients(right)), ElementsAre(1, 2));
  store->add_gradients(left, column({8, 16, 32}));
  EXPECT_THAT(column_values(store->take_gradients(left)), ElementsAre(8, 20));

  EXPECT_THAT(column_values(store->sources(left, column({5, 6}))), ElementsAre(5, 6, 3));
  store->add_gradients(right, column({0, 0, 0}));
  EXPECT_THAT(column_values(store->take_gradients(right)), ElementsAre(32, 0));
}

TEST(EmbeddingStore, ChunksOfAPartitionShareItsHalo) {
  const gnn::Partition partition = path_partition({2, 2, {0, 1, 2, 3}});
  const gnn::HaloRows& of_node_2 = partition.chunks[0].halo.at(0);
  const gnn::Chunk& chunk = partition.chunks[1];  // sources 1, 0, 2
  const gnn::HaloRows& of_node_1 = chunk.halo.at(0);
  const auto store = make_embedding_store(partition, one_value(), {});
  EXPECT_THAT(column_values(boundary_rows(chunk, of_node_1, column({7}))), ElementsAre(7));
  store->put_halo_rows(of_node_2, column({9}));
  EXPECT_THAT(column_values(store->sources(chunk, column({7}))), ElementsAre(7, 0, 9));

  store->add_gradients(chunk, column({1, 2, 3}));
  store->add_boundary_gradients(of_node_1, column({10}));
  EXPECT_THAT(column_values(store->take_gradients(chunk)), ElementsAre(11));
  EXPECT_THAT(column_values(store->take_halo_gradients(of_node_2)), ElementsAre(3));
  EXPECT_THAT(column_values(store->take_halo_gradients(of_node_2)), ElementsAre(0));
}

}  // namespace
}  // namespace millrace
