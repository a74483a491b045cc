#include "millrace/comm/world_collectives.h"

#include <gmock/gmock.h>

#include <bit>
#include <functional>
#include <limits>
#include <map>

#include "millrace/comm/inproc/inproc.h"
#include "tests/comm/joined/joined_testing.h"

namespace millrace {
namespace {

void in_three_processes(const std::function<void(World&, int)>& body) {
  Worlds worlds = joined_worlds(3, 3, 60);
  const auto errors =
      run_ranks(3, [&](int process) { body(*worlds[static_cast<std::size_t>(process)], process); });
  EXPECT_EQ(thrown(errors), "");
  close_all(worlds);
}

TEST(WorldCollectives, NumbersKeepTheirBits) {
  in_three_processes([](World& world, int process) {
    // A NaN with sign and payload, -0, the smallest subnormal, infinity, and 1 + epsilon.
    for (const uint64_t bits : {0xfff8000000000123ULL, 0x8000000000000000ULL, 1ULL,
                                0x7ff0000000000000ULL, 0x3ff0000000000001ULL}) {
      const double own = process == 0 ? std::bit_cast<double>(bits) : 2.0;
      EXPECT_EQ(std::bit_cast<uint64_t>(broadcast(world, own, 60)), bits);
      EXPECT_EQ(std::bit_cast<uint64_t>(all_gather(world, own, 60).at(0)), bits);
    }
    const uint64_t most = std::numeric_limits<uint64_t>::max();
    EXPECT_EQ(all_reduce_min(world, most - static_cast<uint64_t>(process), 60), most - 2);
    const int64_t least = std::numeric_limits<int64_t>::min();
    EXPECT_EQ(all_reduce_max(world, least + process, 60), least + 2);
  });
}

TEST(WorldCollectives, GatherAndReduceInProcessOrder) {
  in_three_processes([](World& world, int process) {
    const std::vector<int> all = {0, 1, 2};
    EXPECT_EQ(all_gather(world, process, 60), all);
    EXPECT_EQ(gather(world, process, 60), process == 0 ? all : std::vector<int>());
    barrier(world, 60);
    EXPECT_EQ(all_reduce(world, std::to_string(process), std::plus<>(), 60), "012");
    EXPECT_TRUE(any_process(world, process == 2, 60));
    EXPECT_FALSE(any_process(world, false, 60));
    EXPECT_TRUE(all_equal(world, std::string("same"), 60));
    EXPECT_FALSE(all_equal(world, process / 2, 60));
  });
}

TEST(WorldCollectives, ASingleProcessGetsItsOwnValue) {
  InprocWorld threads(2, 60);
  for (World* world : std::vector<World*>{nullptr, &threads}) {
    barrier(world, 60);
    EXPECT_THAT(all_gather(world, 7, 60), ::testing::ElementsAre(7));
    EXPECT_THAT(gather(world, 7, 60), ::testing::ElementsAre(7));
    EXPECT_EQ(broadcast(world, 7, 60), 7);
    EXPECT_EQ(all_reduce(world, 7, std::plus<>(), 60), 7);
  }
}

struct PaddedCount {
  bool known = false;
  int64_t count = 0;
  bool operator==(const PaddedCount&) const = default;
};

TEST(ValueBytes, NestedValuesRoundTripAndOtherLengthsAreRefused) {
  using Nested = std::tuple<std::map<std::string, std::optional<PaddedCount>>, std::vector<bool>,
                            std::vector<std::vector<int32_t>>, std::pair<ErrorCode, std::string>>;
  Nested value;
  std::get<0>(value) = {{"", std::nullopt}, {"a", PaddedCount{true, -5}}};
  std::get<1>(value) = {true, false, true};
  std::get<2>(value) = {{}, {1, -2}};
  std::get<3>(value) = {ErrorCode::kBadFile, std::string("\0\xff\n", 3)};
  const std::string bytes = value_bytes::encode(value);
  EXPECT_TRUE(value_bytes::decode<Nested>(bytes) == value);
  for (std::size_t size = 0; size < bytes.size(); ++size) {
    EXPECT_THROW(value_bytes::decode<Nested>(bytes.substr(0, size)), Error) << size;
  }
  EXPECT_THROW(value_bytes::decode<Nested>(bytes + "x"), Error);
  EXPECT_THROW(value_bytes::decode<std::vector<double>>(std::string(8, '\xff')), Error);
}

}  // namespace
}  // namespace millrace
