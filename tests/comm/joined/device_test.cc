// Device tensors between processes: staged for Gloo, or carried by a mock of NCCL.
#include <ATen/ops/arange.h>
#include <ATen/ops/equal.h>
#include <ATen/ops/full.h>
#include <gmock/gmock.h>

#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "tests/comm/joined/joined_testing.h"
#include "tests/comm/joined/mock_backend.h"
#include "tests/support/test_device.h"

namespace millrace {
namespace {

using millrace::testing::take_device_traffic;
using millrace::testing::test_device;
using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::ThrowsMessage;

constexpr double kLongS = 60;
constexpr uint8_t kBoundary = 4;  // SEND_F

// Made on the rank's device.
at::Tensor filled(int rank, int64_t size, double value, at::ScalarType dtype = at::kFloat) {
  return at::full({size}, value, at::TensorOptions(dtype).device(test_device(rank % 2)));
}

bool holds(const at::Tensor& tensor, int64_t size, double value) {
  return at::equal(tensor.cpu(), at::full({size}, value, tensor.scalar_type()));
}

TEST(JoinedDevice, GlooStagesMessagesOnTheHost) {
  Worlds worlds = joined_worlds(2, 2, kLongS);
  const auto errors = on_all_ranks(worlds, [](int rank, Communicator& comm) {
    for (const int64_t rows : {2, 700}) {
      const at::Tensor values = at::arange(rows * 3, at::kFloat).view({rows, 3}).to(at::kBFloat16);
      comm.send(1 - rank, {kBoundary}, values.to(test_device(rank)).t());
      const Fingerprint expected = fingerprint_of(values.t());
      const at::Tensor received = comm.receive(1 - rank, {kBoundary}, &expected, nullptr);
      EXPECT_TRUE(received.is_cpu() && at::equal(received, values.t()));
    }
  });
  EXPECT_EQ(thrown(errors), "");
  close_all(worlds);
}

// Ranks 0 and 1 share a process. In 16 bits, the large value would absorb each 1.
TEST(JoinedDevice, GlooSumsDeviceTensorsAndRoundsSixteenBitsOnce) {
  Worlds worlds = joined_worlds(3, 2, kLongS);
  const auto errors = on_all_ranks(worlds, [](int rank, Communicator& comm) {
    const std::unique_ptr<Group> group = comm.group({0, 1, 2}, 0);
    for (const at::ScalarType dtype : {at::kBFloat16, at::kHalf, at::kFloat, at::kDouble}) {
      const double large = dtype == at::kBFloat16 ? 256 : 2048;
      at::Tensor on_device = filled(rank, 1000, rank == 0 ? large : 1, dtype);
      at::Tensor on_host = on_device.cpu();
      group->all_reduce_sum(on_device);
      group->all_reduce_sum(on_host);
      EXPECT_TRUE(holds(on_device, 1000, large + 2)) << dtype;
      EXPECT_TRUE(holds(on_host, 1000, large + 2)) << dtype;
    }
  });
  EXPECT_EQ(thrown(errors), "");
  close_all(worlds);
}

// Theano-MPI's host-staged all-reduce: one copy each way, and the backend's own sum between them.
TEST(JoinedDevice, TheNativeAllReduceIsStagedOnTheHostOnce) {
  Worlds worlds = joined_worlds(3, 3, kLongS, [](const auto&, int64_t, int64_t) {
    return ChosenCollective{.name = "native", .grid = {}};
  });
  std::vector<at::Tensor> sums = {filled(0, 1000, 1), filled(1, 1000, 2), filled(2, 1000, 4)};
  take_device_traffic();
  const auto errors = on_all_ranks(worlds, [&](int rank, Communicator& comm) {
    comm.group({0, 1, 2}, 0)->all_reduce_sum(sums[static_cast<std::size_t>(rank)]);
  });
  const auto traffic = take_device_traffic();
  EXPECT_EQ(thrown(errors), "");
  EXPECT_EQ(traffic.to_host, 3 * 4000);
  EXPECT_EQ(traffic.to_device, 3 * 4000);
  for (const at::Tensor& sum : sums) {
    EXPECT_TRUE(!sum.is_cpu() && holds(sum, 1000, 7));
  }
  close_all(worlds);
}

struct Outcome {
  at::Tensor tensor;
  int64_t size = 0;
  double value = 0;
};
constexpr int kRounds = 10;

// Everybody sends to everybody before anybody receives, and receives in the opposite order.
void pass_messages(int rank, Communicator& comm, std::vector<Outcome>& outcomes) {
  for (int round = 0; round < kRounds; ++round) {
    for (const int step : {1, 2}) {
      comm.send((rank + step) % 3, {kBoundary, 0, round},
                filled(rank, 1 + round, 10 * round + rank, at::kBFloat16));
    }
  }
  for (int round = kRounds - 1; round >= 0; --round) {
    for (const int from : {(rank + 1) % 3, (rank + 2) % 3}) {
      outcomes.push_back({comm.receive(from, {kBoundary, 0, round}, nullptr, nullptr), 1 + round,
                          10.0 * round + from});
    }
  }
}

void sum_rounds(int rank, Communicator& comm, int64_t size, std::vector<Outcome>& outcomes) {
  const std::unique_ptr<Group> group = comm.group({0, 1, 2}, 0);
  for (int round = 0; round < kRounds; ++round) {
    at::Tensor sum = filled(rank, size, rank + round);
    group->all_reduce_sum(sum);
    outcomes.push_back({sum, size, 3.0 + 3 * round});
  }
}

TEST(JoinedDevice, ABackendCarriesConcurrentMessagesAndSumsWithoutTheHost) {
  MockNetwork network;
  Worlds worlds = mock_worlds(network, 3);
  EXPECT_EQ(worlds[0]->engine(), "mock");
  std::vector<std::vector<Outcome>> outcomes(9);  // by rank and thread
  take_device_traffic();
  const auto errors = on_all_ranks(worlds, [&](int rank, Communicator& comm) {
    const auto of_threads = run_ranks(3, [&](int thread) {
      std::vector<Outcome>& own = outcomes[static_cast<std::size_t>(3 * rank + thread)];
      if (thread == 0) {
        pass_messages(rank, comm, own);
      } else {
        sum_rounds(rank, *comm.on_lane(static_cast<uint16_t>(thread)), 100 + thread, own);
      }
    });
    EXPECT_EQ(thrown(of_threads), "");
  });
  const auto traffic = take_device_traffic();
  EXPECT_EQ(thrown(errors), "");
  EXPECT_EQ(traffic.to_device + traffic.to_host, 0);
  EXPECT_EQ(std::ssize(network.completed()), (6 + 2) * kRounds);
  for (std::size_t i = 0; i < outcomes.size(); ++i) {
    for (const Outcome& outcome : outcomes[i]) {
      EXPECT_EQ(outcome.tensor.device(), test_device(static_cast<int>(i / 3 % 2)));
      EXPECT_TRUE(holds(outcome.tensor, outcome.size, outcome.value)) << i << " " << outcome.value;
    }
  }
  close_all(worlds);
}

// Rank 1 comes to the all-reduce only after a message that rank 0 sends while it is in it.
TEST(JoinedDevice, AnAllReduceThatLacksAMemberHoldsUpNoMessage) {
  MockNetwork network;
  Worlds worlds = mock_worlds(network, 2);
  const auto errors = run_ranks(3, [&](int thread) {
    const int rank = thread / 2;
    const auto comm = worlds[static_cast<std::size_t>(rank)]->communicator(rank);
    for (int round = 0; thread > 0 && round < kRounds; ++round) {
      comm->send(1 - rank, {kBoundary}, filled(rank, 5, round));
      EXPECT_TRUE(holds(comm->receive(1 - rank, {kBoundary}, nullptr, nullptr), 5, round));
    }
    if (thread != 1) {
      at::Tensor sum = filled(rank, 5, 1);
      const auto background = comm->on_lane(1);
      background->group({0, 1})->all_reduce_sum(sum);
      EXPECT_TRUE(holds(sum, 5, 2));
    }
  });
  EXPECT_EQ(thrown(errors), "");
  close_all(worlds);
}

TEST(JoinedDevice, AHostMessageDoesNotOvertakeADeviceMessage) {
  MockNetwork network;
  Worlds worlds = mock_worlds(network, 2);
  const auto errors = on_all_ranks(worlds, [](int rank, Communicator& comm) {
    for (int i = 0; i < 20; ++i) {
      comm.send(1 - rank, {kRuleMessage}, i % 2 == 0 ? filled(rank, 3, i) : at::full({3}, 1.0 * i));
    }
    for (int i = 0; i < 20; ++i) {
      const at::Tensor received = comm.receive(1 - rank, {kRuleMessage}, nullptr, nullptr);
      EXPECT_TRUE(received.is_cpu() == (i % 2 == 1) && holds(received, 3, i)) << i;
    }
  });
  EXPECT_EQ(thrown(errors), "");
  close_all(worlds);
}

// 257 is no bfloat16, and rounds to 256.
TEST(JoinedDevice, ABackendAppliesSixteenBitCodecsByACastAndLeavesOthersToTheHost) {
  MockNetwork network;
  Worlds worlds = mock_worlds(network, 2);
  for (const char* codec : {"bf16", "fp16", "truncate"}) {
    for (const auto& world : worlds) {
      world->reduce_by({}, find_codec(codec).make({}));
    }
    const double expected = find_codec(codec).name == "fp16" ? 514 : 512;
    const auto errors = on_all_ranks(worlds, [&](int rank, Communicator& comm) {
      at::Tensor sum = filled(rank, 64, 257);
      comm.group({0, 1}, 0)->all_reduce_sum(sum);
      EXPECT_TRUE(holds(sum, 64, expected)) << codec;
    });
    EXPECT_EQ(thrown(errors), "");
  }
  EXPECT_THAT(network.completed(), ElementsAre(at::kBFloat16, at::kHalf));
  close_all(worlds);
}

TEST(JoinedDevice, UnlikeSizesNeverReachTheBackend) {
  MockNetwork network;
  Worlds worlds = mock_worlds(network, 3);
  const auto errors = on_all_ranks(worlds, [](int rank, Communicator& comm) {
    const std::unique_ptr<Group> group = comm.group({0, 1, 2});
    at::Tensor sum = filled(rank, rank == 2 ? 5 : 4, 1);
    EXPECT_THAT([&] { group->all_reduce_sum(sum); },
                ThrowsMessage<Error>(HasSubstr("has another size or dtype in another process")));
  });
  EXPECT_EQ(thrown(errors), "");
  EXPECT_TRUE(network.completed().empty());
  close_all(worlds);
}

TEST(JoinedDevice, AFailureOfTheBackendEndsTheWaitsOfAllProcesses) {
  MockNetwork network;
  network.break_down();
  Worlds worlds = mock_worlds(network, 3);
  const auto errors = on_all_ranks(worlds, [](int rank, Communicator& comm) {
    if (rank == 0) {
      comm.send(1, {kBoundary}, filled(rank, 3, 1));
    }
    comm.receive((rank + 2) % 3, {kBoundary}, nullptr, nullptr);
  });
  for (const std::optional<Error>& error : errors) {
    ASSERT_TRUE(error.has_value());
    EXPECT_THAT(error->message(), HasSubstr("the mock link is down"));
  }
}

// All processes here have one host name, so counting names gives the rank.
TEST(JoinedDevice, TheDevicePlaceFollowsTheLaunchersLocalIndex) {
  const auto places = [](int num_ranks, const std::vector<std::optional<int>>& local_processes) {
    Worlds worlds;
    std::vector<int> found;
    for (std::unique_ptr<Wire>& wire : gloo_wires(4)) {
      JoinedOptions options;
      options.num_ranks = num_ranks;
      options.local_process = local_processes[worlds.size()];
      worlds.push_back(std::make_unique<JoinedWorld>(std::move(wire), options));
      for (const int rank : worlds.back()->local_ranks()) {
        found.push_back(worlds.back()->device_place(rank));
      }
    }
    close_all(worlds);
    return found;
  };
  EXPECT_THAT(places(8, {0, 1, 0, 1}), ElementsAre(0, 1, 2, 3, 0, 1, 2, 3));
  EXPECT_THAT(places(4, {0, 0, 1, 1}), ElementsAre(0, 0, 1, 1));
  EXPECT_THAT(places(6, {0, 1, 2, 3}), ElementsAre(0, 1, 2, 3, 4, 5));
  EXPECT_THAT(places(4, std::vector<std::optional<int>>(4)), ElementsAre(0, 1, 2, 3));
}

}  // namespace
}  // namespace millrace
