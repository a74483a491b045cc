#include <ATen/ops/arange.h>
#include <gtest/gtest.h>

#include <memory>
#include <vector>

#include "millrace/runtime/train/batches/row_exchange.h"
#include "millrace/runtime/train/batches/step_header.h"
#include "tests/comm/joined/joined_testing.h"

namespace millrace {
namespace {

TEST(StepHeaders, DoNotGrowWithEqualShards) {
  StepHeader header{.statistics = "sums", .rejected = RejectedShard{3, 7}};
  header.append_shard(32);
  const std::size_t bytes = header_bytes(header).size();
  for (int process = 1; process < 1024; ++process) {
    header.append_shard(32);
  }
  EXPECT_EQ(header_bytes(header).size(), bytes);
  const StepHeader read = step_header_from(header_bytes(header));
  EXPECT_EQ(read.samples_by_process(), std::vector<int64_t>(1024, 32));
  EXPECT_EQ(read.statistics.value(), "sums");
  EXPECT_EQ(read.rejected.value().process, 3);
}

TEST(StepHeaders, ShardsOfDifferentShapesKeepTheirOwnMicrobatches) {
  const Model model{};
  EXPECT_EQ(sizes_within_shards(model, {0, 1, 5}, 4), (std::vector<int64_t>{1, 3, 2, 0}));
  EXPECT_THROW(sizes_within_shards(model, {2, 2, 2}, 2), Error);
}

// Row i holds the number i. Process 1 has read nothing, and the routes change before any is used.
TEST(ExchangedRows, ReachTheRanksThatRunThem) {
  Worlds worlds = joined_worlds(3, 3, 30);
  const Model model{};
  const at::Tensor rows = at::arange(9);
  const std::vector<int64_t> shards = {5, 0, 4};
  const std::vector<int64_t> sizes = {3, 3, 3};
  const std::vector<at::Tensor> found = made_by_all(3, [&](int process) {
    const auto p = static_cast<std::size_t>(process);
    StepHeader header;
    for (const int64_t samples : shards) {
      header.append_shard(samples);
    }
    const at::Tensor own = rows.narrow(0, process == 0 ? 0 : 5, shards[p]);
    RowExchange exchange(*worlds[p], 1000);
    const std::shared_ptr<StepBatch> batch = exchange.add_step(header, {own, own}, model);
    for (const int shift : {0, 1}) {
      batch->send_rows(sizes, [shift](int64_t part) {
        return std::vector<int>(1, static_cast<int>(part + shift) % 3);
      });
    }
    at::Tensor input = batch->microbatch(model, (process + 2) % 3 * 3, 3).input;
    exchange.drain();
    return input;
  });
  EXPECT_TRUE(found[0].equal(at::arange(6, 9)));
  EXPECT_TRUE(found[1].equal(at::arange(0, 3)));
  EXPECT_TRUE(found[2].equal(at::arange(3, 6)));
  close_all(worlds);
}

}  // namespace
}  // namespace millrace
