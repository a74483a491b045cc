#include "millrace/methods/gnn/torch/prepare/shared_division.h"

#include <gmock/gmock.h>

#include <deque>
#include <string>
#include <vector>

#include "millrace/methods/gnn/communities.h"
#include "tests/base/caught.h"
#include "tests/runtime/train/broadcast_world.h"

namespace millrace {
namespace {

class SharedDivision : public ::testing::Test {
 protected:
  gnn::Division divide_in(int process, const gnn::Adjacency& graph, int chunks) {
    BroadcastWorld world(process, sent_);
    return internal::shared_division(&world, graph, 2, chunks, 1);
  }

  const gnn::Adjacency graph_ = gnn::generate_communities({.nodes = 400}).graph->neighbours;
  const gnn::Adjacency no_edges_{std::vector<int64_t>(401), {}};
  std::deque<std::string> sent_;
};

TEST_F(SharedDivision, OnlyProcess0ReadsTheEdges) {
  const gnn::Division expected = gnn::divide(graph_, 2, 3, 1);
  ASSERT_NE(gnn::divide(no_edges_, 2, 3, 1).part, expected.part);
  EXPECT_EQ(divide_in(0, graph_, 3).part, expected.part);
  const gnn::Division received = divide_in(1, no_edges_, 3);
  EXPECT_EQ(received.part, expected.part);
  EXPECT_EQ(received.num_partitions, 2);
  EXPECT_EQ(received.num_chunks, 3);
  EXPECT_TRUE(sent_.empty());
}

TEST_F(SharedDivision, EveryProcessThrowsTheErrorOfProcess0) {
  for (const int process : {0, 1}) {
    const Error error = caught([&] { divide_in(process, graph_, 201); });
    EXPECT_EQ(error.code(), ErrorCode::kInvalidArgument);
    EXPECT_THAT(error.message(), ::testing::HasSubstr("too small for 2 partitions of 201 chunks"));
  }
  EXPECT_TRUE(sent_.empty());
}

TEST_F(SharedDivision, RejectsAGraphOfAnotherSize) {
  divide_in(0, graph_, 1);
  const gnn::Adjacency smaller{std::vector<int64_t>(300), {}};
  EXPECT_EQ(caught([&] { divide_in(1, smaller, 1); }).key(), "data");
}

}  // namespace
}  // namespace millrace
