// Timeouts that follow progress, between processes.
#include <ATen/ops/ones.h>
#include <gmock/gmock.h>

#include <chrono>
#include <string>
#include <thread>

#include "millrace/base/clock.h"
#include "tests/comm/joined/mock_backend.h"

namespace millrace {
namespace {

constexpr double kStallS = 0.5;

// One rank per process.
Worlds following_worlds(int num_processes) {
  Worlds worlds;
  for (std::unique_ptr<Wire>& wire : gloo_wires(num_processes)) {
    JoinedOptions options;
    options.num_ranks = num_processes;
    options.timeout_s = kStallS;
    options.follows_progress = true;
    worlds.push_back(std::make_unique<JoinedWorld>(std::move(wire), options));
  }
  return worlds;
}

void stay_busy(double seconds) {
  std::this_thread::sleep_for(std::chrono::duration<double>(seconds));
}

TEST(PeerProgress, AProcessThatDoesNotWaitKeepsAllOthersWaiting) {
  Worlds worlds = following_worlds(3);
  const auto errors = on_all_ranks(worlds, [](int rank, Communicator& comm) {
    if (rank == 2) {
      stay_busy(3 * kStallS);
    } else {
      comm.receive(rank + 1, {}, nullptr, nullptr);
    }
    if (rank > 0) {
      comm.send(rank - 1, {}, at::ones({1}));
    }
  });
  EXPECT_EQ(thrown(errors), "");
  close_all(worlds);
}

TEST(PeerProgress, ABackendConnectsAndReducesWithASlowMember) {
  Worlds worlds = following_worlds(2);
  for (const auto& world : worlds) {
    use_backend(*world);
  }
  const auto errors = on_all_ranks(worlds, [&](int rank, Communicator& comm) {
    const WorkScope working(worlds[static_cast<std::size_t>(rank)]->activity());
    const std::unique_ptr<Group> group = comm.group({0, 1});
    for (const int slow_rank : {0, 1}) {
      stay_busy(rank == slow_rank ? kStallS + 4.5 : 0);  // a backend's own timeout adds 4 s
      at::Tensor sum = at::ones({1});
      group->all_reduce_sum(sum);
      EXPECT_EQ(sum.item<float>(), 2);
    }
  });
  EXPECT_EQ(thrown(errors), "");
  close_all(worlds);
}

TEST(PeerProgress, MovingDataIsProgressThoughAllWait) {
  Worlds worlds = following_worlds(2);
  worlds[0]->listen([](int, const std::string&) {});
  const auto errors = on_all_ranks(worlds, [&](int rank, Communicator& comm) {
    if (rank == 0) {
      comm.receive(1, {}, nullptr, nullptr);
      return;
    }
    const WaitScope waiting(worlds[1]->activity());
    for (const double end_s = monotonic_s() + 3 * kStallS; monotonic_s() < end_s;) {
      worlds[1]->tell(0, std::string(64 << 10, 'x'));
      stay_busy(kStallS / 20);
    }
    comm.send(0, {}, at::ones({1}));
  });
  EXPECT_EQ(thrown(errors), "");
  close_all(worlds);
}

TEST(PeerProgress, ADeadlockOfRanksAndABarrierEnds) {
  Worlds worlds = following_worlds(3);
  const auto errors = on_all_ranks(worlds, [&](int rank, Communicator& comm) {
    const WorkScope working(worlds[static_cast<std::size_t>(rank)]->activity());
    if (rank == 0) {
      worlds[0]->exchange("", 60);
    } else {
      comm.receive(3 - rank, {}, nullptr, nullptr);
    }
  });
  EXPECT_THAT(thrown(errors), ::testing::HasSubstr("its mailbox is empty"));
  EXPECT_THAT(thrown(errors), ::testing::Not(::testing::HasSubstr("to reach the barrier")));
}

TEST(PeerProgress, ADeviceBackendConnectsWithinTheJoinTimeout) {
  MockNetwork network;
  std::vector<std::unique_ptr<Wire>> wires = gloo_wires(2);
  JoinedOptions options;
  options.num_ranks = 2;
  options.timeout_s = 10;
  options.join_timeout_s = 900;
  BackendPlace seen;
  options.device_backend = [&](int /*place*/) {
    const at::Device device = millrace::testing::test_device(0);
    return DeviceBackend{"mock", device, [&, device](const BackendPlace& place) {
                           seen = place;
                           return std::make_shared<MockBackend>(network, 0, device, place);
                         }};
  };
  JoinedWorld(std::move(wires[0]), options).connect_devices();
  EXPECT_GE(seen.connect_timeout_s, 900);
  EXPECT_LT(seen.timeout_s, 20);
}

}  // namespace
}  // namespace millrace
