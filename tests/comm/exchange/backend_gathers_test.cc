// The users of exchange/all_gather, on Gloo's collectives.
#include <ATen/ops/arange.h>
#include <ATen/ops/equal.h>
#include <ATen/ops/full.h>
#include <gtest/gtest.h>

#include <functional>
#include <vector>

#include "millrace/runtime/stage/batch_norm_rounds.h"
#include "millrace/runtime/stage/stage_peers.h"
#include "tests/comm/joined/joined_testing.h"

namespace millrace {
namespace {

void on_five_backend_ranks(const std::function<void(int, Communicator&)>& work) {
  Worlds worlds = backend_worlds(5, 60);
  EXPECT_EQ(thrown(on_all_ranks(worlds, work)), "");
  for (const auto& world : worlds) {
    EXPECT_EQ(world->counters()[Counter::kMessagePeers], 0);
  }
  close_all(worlds);
}

TEST(BackendGathers, TensorShardsAreJoinedInOrderOfParts) {
  const at::Tensor whole = at::arange(40, at::kFloat).view({2, 10, 2});
  on_five_backend_ranks([&](int rank, Communicator& communicator) {
    const int part = (rank + 1) % 5;
    const auto p = static_cast<std::size_t>(part);
    StagePeers peers(communicator, {4, 0, 1, 2, 3}, part, 0);
    EXPECT_TRUE(at::equal(peers.gather_equal(whole.chunk(5, 1)[p], -2), whole));
    EXPECT_TRUE(at::equal(peers.gather(whole.split_with_sizes({1, 0, 5, 2, 2}, 1)[p], 1), whole));
  });
}

// Rank r ends each pass after r layers, but goes on with another collective per layer, as in ZeRO.
TEST(BackendGathers, BatchNormGoesOnWithoutReplicasThatHaveEnded) {
  on_five_backend_ranks([](int rank, Communicator& communicator) {
    const auto rounds = BatchNormRounds::make(communicator, {0, 1, 2, 3, 4});
    ASSERT_TRUE(rounds != nullptr);
    const auto other = communicator.group({0, 1, 2, 3, 4}, 0);
    for (int pass = 0; pass < 2; ++pass) {
      for (int layer = 0; layer < 5; ++layer) {
        const auto statistics = [&](int of) {
          return at::full({3, layer + 1}, 10 * pass + of, at::kDouble);
        };
        if (layer == rank) {
          rounds->end_pass();
        } else if (layer < rank) {
          int sender = layer;
          for (const at::Tensor& each : rounds->gather(statistics(rank))) {
            EXPECT_TRUE(at::equal(each, statistics(++sender)));
          }
          EXPECT_EQ(sender, 4);
        }
        other->barrier();
      }
      rounds->drain();
    }
  });
}

}  // namespace
}  // namespace millrace
