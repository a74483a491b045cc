// Threads, sockets and control traffic must not grow with the world. All "processes" live in this
// one, so its totals are compared at two world sizes.
#include <ATen/ops/arange.h>
#include <gmock/gmock.h>

#include <chrono>
#include <filesystem>
#include <numeric>
#include <thread>

#include "tests/comm/joined/joined_testing.h"

namespace millrace {
namespace {

struct ProcessResources {
  int threads = 0;
  int sockets = 0;
  bool operator==(const ProcessResources&) const = default;
};

ProcessResources resources_now() {
  namespace fs = std::filesystem;
  ProcessResources used;
  used.threads = static_cast<int>(std::distance(fs::directory_iterator("/proc/self/task"), {}));
  for (const fs::directory_entry& entry : fs::directory_iterator("/proc/self/fd")) {
    std::error_code ignored;
    used.sockets += fs::read_symlink(entry, ignored).string().starts_with("socket:") ? 1 : 0;
  }
  return used;
}

// Threads that have done their work may still be ending.
ProcessResources settled_resources() {
  ProcessResources last = resources_now();
  for (int equal = 0, tries = 0; equal < 10 && tries < 1000; ++tries) {
    std::this_thread::sleep_for(std::chrono::milliseconds(20));
    const ProcessResources now = resources_now();
    equal = now == std::exchange(last, now) ? equal + 1 : 0;
  }
  return last;
}

// After barriers, a batch from process 0 to all and state back, and optionally a pipeline's step.
ProcessResources resources_of_world(int size, bool pipeline) {
  Worlds worlds = joined_worlds(size, size, 60);
  const at::Tensor values = at::arange(50'000, at::kInt);  // several chunks
  const MessageTag bulk{.kind = kFirstProcessKind};
  const auto errors = on_all_ranks(worlds, [&](int rank, Communicator& comm) {
    for (int other = 1; rank == 0 && other < size; ++other) {
      comm.send(other, bulk, values);
      EXPECT_TRUE(comm.receive(other, bulk, nullptr, nullptr).equal(values));
    }
    if (rank > 0) {
      comm.send(0, bulk, comm.receive(0, bulk, nullptr, nullptr));
    }
    if (pipeline && rank + 1 < size) {
      comm.send(rank + 1, {}, values);
    }
    if (pipeline && rank > 0) {
      EXPECT_TRUE(comm.receive(rank - 1, {}, nullptr, nullptr).equal(values));
    }
    worlds[static_cast<std::size_t>(rank)]->exchange("", 60);
  });
  EXPECT_EQ(thrown(errors), "");
  const ProcessResources used = settled_resources();
  close_all(worlds);
  for (const auto& world : worlds) {
    EXPECT_FALSE(world->first_cause());
  }
  return used;
}

TEST(Neighbours, AnotherProcessCostsProcess0OneSocketAndNoThread) {
  const ProcessResources small = resources_of_world(5, false);
  const ProcessResources large = resources_of_world(12, false);
  EXPECT_EQ(large.threads - small.threads, 7 * 3);  // its control, Gloo and accepting loops
  EXPECT_EQ(large.sockets - small.sockets, 7 * 4);  // its listener twice, and a connection's ends
}

TEST(Neighbours, APipelineStageAddsTwoThreadsAndSocketsAtEachEndOfItsBoundary) {
  const ProcessResources small = resources_of_world(5, true);
  const ProcessResources large = resources_of_world(12, true);
  EXPECT_EQ(large.threads - small.threads, 7 * (3 + 4));
  EXPECT_EQ(large.sockets - small.sockets, 7 * (4 + 4));
}

TEST(Neighbours, Process0NeedsNoNewThreadForItsNeighboursOnARing) {
  Worlds worlds = joined_worlds(6, 6, 60);
  const int before = settled_resources().threads;
  for (const int rank : {1, 5}) {
    worlds[0]->communicator(0)->send(rank, {}, at::arange(3));
    worlds[static_cast<std::size_t>(rank)]->communicator(rank)->receive(0, {}, nullptr, nullptr);
  }
  EXPECT_EQ(settled_resources().threads, before);
  close_all(worlds);
}

TEST(Neighbours, AShardedGroupAddsOneThreadToEachProcess) {
  for (const int size : {4, 16}) {
    Worlds worlds = backend_worlds(size, 60);
    std::vector<int> ranks(worlds.size());
    std::iota(ranks.begin(), ranks.end(), 0);
    const auto comms = made_by_all(
        size, [&](int rank) { return worlds[static_cast<std::size_t>(rank)]->communicator(rank); });
    const int before = settled_resources().threads;
    const auto groups = made_by_all(size, [&](int rank) {
      std::unique_ptr<Group> group = comms[static_cast<std::size_t>(rank)]->group(ranks);
      const at::Tensor whole = at::arange(size, at::kFloat);
      group->backend()->start_reduce_scatter(whole[rank], whole)->wait();
      group->backend()->start_all_gather(whole, whole[rank])->wait();
      return group;
    });
    EXPECT_EQ(settled_resources().threads - before, std::ssize(groups));
    close_all(worlds);
  }
}

TEST(Neighbours, AnExchangeKeepsRunsOfEqualTexts) {
  const std::vector<std::string> texts = {"", "", "a", "a", "a", "2", ""};
  Worlds worlds = joined_worlds(7, 7, 60);
  const auto errors = run_ranks(7, [&](int process) {
    const auto index = static_cast<std::size_t>(process);
    EXPECT_EQ(worlds[index]->exchange(texts[index], 60), texts);
  });
  EXPECT_EQ(thrown(errors), "");
  close_all(worlds);
}

TEST(Neighbours, TheLossOfAProcessWithoutGlooConnectionsEndsEveryWait) {
  Worlds worlds = joined_worlds(6, 6, 60);
  worlds.erase(worlds.begin() + 4);
  for (const int rank : {0, 3}) {
    const auto comm = worlds[static_cast<std::size_t>(rank)]->communicator(rank);
    EXPECT_THAT([&] { comm->receive(4, {}, nullptr, nullptr); },
                ::testing::ThrowsMessage<Error>(::testing::HasSubstr("process 4 (rank 4)")));
  }
  close_all(worlds);
}

}  // namespace
}  // namespace millrace
