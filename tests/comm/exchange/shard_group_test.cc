// Reduce-scatter and all-gather of a sharded stage: bit for bit the sum in member order, which is
// what an all-reduce in one process gives, there and over Gloo, for any size and number of members.
#include "millrace/comm/exchange/shard_group.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/equal.h>
#include <ATen/ops/zeros.h>
#include <gtest/gtest.h>

#include <memory>
#include <numeric>
#include <vector>

#include "millrace/base/random.h"
#include "millrace/comm/inproc/inproc.h"
#include "tests/comm/joined/joined_testing.h"

namespace millrace {
namespace {

std::vector<int> all_ranks(int num) {
  std::vector<int> ranks(static_cast<std::size_t>(num));
  std::iota(ranks.begin(), ranks.end(), 0);
  return ranks;
}

// Of one rank and call; sums of these depend on the order of adding.
at::Tensor draws(int rank, int call, int64_t size, at::ScalarType dtype) {
  const RandomKey key = RandomKey(3).with("shards").with(static_cast<uint64_t>(rank * 100 + call));
  at::Tensor values = at::empty({size}, at::kDouble);
  for (int64_t i = 0; i < size; ++i) {
    values.data_ptr<double>()[i] = key.normal(static_cast<uint64_t>(i));
  }
  return values.to(dtype);
}

// Sums `whole` over all members in place.
void reduce_and_gather(ShardGroup& group, const at::Tensor& whole) {
  const ShardRange own = shard_range(group.member(), group.num_members(), whole.numel());
  const at::Tensor slice = whole.narrow(0, own.begin, own.size());
  group.finish_reduce_scatter(group.start_reduce_scatter(whole), slice, false);
  group.finish_all_gather(group.start_all_gather(slice, whole.numel()), whole);
}

// What a rank sends in four reduce-scatters and three all-gathers.
int64_t check_rank(Communicator& communicator, int num, int64_t size, at::ScalarType dtype) {
  const int rank = communicator.rank();
  ShardGroup group(communicator, 5, all_ranks(num));
  EXPECT_EQ(group.member(), rank);
  const at::Tensor adding = at::zeros({shard_range(rank, num, size).size()}, dtype);
  const at::Tensor total = at::zeros({size}, dtype);
  for (int call = 0; call < 2; ++call) {
    const at::Tensor expected = draws(0, call, size, dtype);
    for (int other = 1; other < num; ++other) {
      expected.add_(draws(other, call, size, dtype));
    }
    total.add_(expected);
    // This one stays in progress during the next two.
    const ShardGroup::Pending pending = group.start_reduce_scatter(draws(rank, call, size, dtype));
    const at::Tensor in_place = draws(rank, call, size, dtype);
    reduce_and_gather(group, in_place);
    EXPECT_TRUE(at::equal(in_place, expected)) << num << " members, " << size << " elements";
    group.finish_reduce_scatter(pending, adding, true);
  }
  const at::Tensor joined = at::empty({size}, dtype);
  group.finish_all_gather(group.start_all_gather(adding, size), joined);
  EXPECT_TRUE(at::equal(joined, total));
  return group.take_transfer().bytes;
}

TEST(ShardGroup, EqualsAnAllReduceBitForBitInOneProcess) {
  for (const int num : {1, 2, 3, 4, 5, 8}) {
    for (const int64_t size : {0L, 1L, 16L, 37L, 5001L}) {
      for (const at::ScalarType dtype : {at::kFloat, at::kDouble}) {
        InprocWorld world(num, 60);
        std::vector<int64_t> bytes(static_cast<std::size_t>(num));
        const auto errors = run_ranks(num, [&](int rank) {
          const std::unique_ptr<Communicator> own = world.communicator(rank);
          bytes[static_cast<std::size_t>(rank)] = check_rank(*own, num, size, dtype);
          at::Tensor reduced = draws(rank, 0, size, dtype);
          at::Tensor parts = reduced.clone();
          own->group(all_ranks(num))->all_reduce_sum(reduced);
          ShardGroup shards(*own, 6, all_ranks(num));
          reduce_and_gather(shards, parts);
          EXPECT_TRUE(at::equal(parts, reduced));
        });
        EXPECT_EQ(thrown(errors), "");
        // Over all members, (P-1) N in each call.
        const int64_t element = dtype == at::kDouble ? 8 : 4;
        EXPECT_EQ(std::accumulate(bytes.begin(), bytes.end(), int64_t{0}),
                  7 * (num - 1) * size * element);
      }
    }
  }
}

TEST(ShardGroup, AddsInMemberOrderBetweenProcesses) {
  for (const int num : {2, 3}) {
    for (const int64_t size : {1L, 37L, 5001L}) {
      Worlds worlds = joined_worlds(num, num, 60);
      const auto errors = on_all_ranks(worlds, [&](int /*rank*/, Communicator& communicator) {
        check_rank(communicator, num, size, at::kFloat);
      });
      EXPECT_EQ(thrown(errors), "");
      close_all(worlds);
    }
  }
}

// Sums of small integers are exact in any order. Only 192 elements divide evenly.
TEST(ShardGroup, OnABackendTakesOneCommunicatorAndNoPairs) {
  for (const int num : {2, 3, 4}) {
    Worlds worlds = backend_worlds(num, 60);
    const auto errors = on_all_ranks(worlds, [&](int rank, Communicator& communicator) {
      ShardGroup group(communicator, 0, all_ranks(num));
      for (const int64_t size : {0L, 1L, 37L, 192L, 5001L}) {
        const at::Tensor index = at::arange(size, at::kFloat);
        const at::Tensor expected = index.mul(num * (num + 1) / 2);
        const ShardGroup::Pending pending = group.start_reduce_scatter(index.mul(rank + 1));
        const at::Tensor whole = index.mul(rank + 1);
        reduce_and_gather(group, whole);
        EXPECT_TRUE(at::equal(whole, expected)) << num << " members, " << size << " elements";
        const ShardRange range = shard_range(rank, num, size);
        const at::Tensor own = whole.narrow(0, range.begin, range.size());
        group.finish_reduce_scatter(pending, own, true);
        EXPECT_TRUE(at::equal(own, expected.narrow(0, range.begin, range.size()).mul(2)));
      }
    });
    EXPECT_EQ(thrown(errors), "");
    for (const auto& world : worlds) {
      EXPECT_EQ(world->counters()[Counter::kCommunicators], 1);
      EXPECT_EQ(world->counters()[Counter::kMessagePeers], 0);
    }
    close_all(worlds);
  }
}

}  // namespace
}  // namespace millrace
