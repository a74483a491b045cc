// Queries between two worlds that Gloo connects, and how their waits end.
#include "millrace/methods/gnn/torch/runtime/shard_service.h"

#include <gmock/gmock.h>

#include <future>

#include "millrace/methods/gnn/communities.h"
#include "tests/base/caught.h"
#include "tests/comm/joined/joined_testing.h"

namespace millrace::testing {
namespace {

// Process p owns node p, and no other.
class ShardServices : public ::testing::Test {
 protected:
  std::vector<std::unique_ptr<ShardService>> start(double timeout_s) const {
    return made_by_all(2, [&](int process) {
      const std::vector<gnn::Node> own = {process};
      return std::make_unique<ShardService>(
          *worlds_.at(process), std::make_shared<gnn::GraphShard>(*graph_, own, 1), timeout_s);
    });
  }

  static std::vector<float> read_row(ShardService& service, int process, gnn::Node node) {
    gnn::ShardQueries queries;
    queries[process].nodes.push_back(node);
    return service.ask(queries).at(process).rows;
  }

  std::vector<float> true_row(gnn::Node node) const {
    std::vector<float> row(3);
    graph_->features->read({&node, 1}, row.data());
    return row;
  }

  const std::shared_ptr<const gnn::Graph> graph_ =
      gnn::generate_communities({.nodes = 100, .features = 3}).graph;
  const Worlds worlds_ = joined_worlds(2, 2, 60);
};

TEST_F(ShardServices, ThreadsOfTwoSessionsAskEachOtherAtOnce) {
  const auto first = start(60);
  const auto second = start(60);
  const auto errors = run_ranks(8, [&](int thread) {
    ShardService& service = *(thread < 4 ? first : second).at(thread % 2);
    for (int call = 0; call < 20; ++call) {
      EXPECT_EQ(read_row(service, call % 2, call % 2), true_row(call % 2));
    }
  });
  EXPECT_EQ(thrown(errors), "");
  EXPECT_GT(first[0]->bytes_sent(), 0);
}

TEST_F(ShardServices, ASilentProcessIsNamed) {
  const auto services = start(0.1);
  services[1]->stop();
  const Error error = caught([&] { read_row(*services[0], 1, 1); });
  EXPECT_EQ(error.code(), ErrorCode::kTimeout);
  EXPECT_THAT(error.message(), ::testing::HasSubstr("graph store of process 1"));
}

TEST_F(ShardServices, StoppingEndsAWait) {
  const auto services = start(60);
  services[1]->stop();
  auto waiting = std::async(std::launch::async, [&] { read_row(*services[0], 1, 1); });
  services[0]->stop();
  EXPECT_EQ(caught([&] { waiting.get(); }).code(), ErrorCode::kPeerLost);
}

TEST_F(ShardServices, AShardsFailureReachesTheProcessThatAsked) {
  const auto services = start(60);
  EXPECT_THAT(caught([&] { read_row(*services[0], 1, 0); }).message(),
              ::testing::HasSubstr("a node of another process"));
}

}  // namespace
}  // namespace millrace::testing
