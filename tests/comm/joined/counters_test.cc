#include "millrace/comm/counters.h"

#include <gtest/gtest.h>

#include <fstream>
#include <numeric>
#include <string>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <vector>

#include "tests/comm/joined/joined_testing.h"

namespace millrace {
namespace {

TEST(ProcessCounters, CountMessagesBetweenProcessesOnly) {
  Worlds worlds = joined_worlds(4, 2, 60);
  const MessageTag bulk{.kind = kFirstProcessKind};
  const auto errors = on_all_ranks(worlds, [&](int rank, Communicator& comm) {
    if (rank == 0) {
      comm.send(1, {}, at::zeros({7}));
      comm.send(2, {}, at::zeros({1000}));
      comm.send(3, bulk, at::zeros({10}));
    } else {
      comm.receive(0, rank == 3 ? bulk : MessageTag(), nullptr, nullptr);
    }
  });
  EXPECT_EQ(thrown(errors), "");
  const std::vector<Value> gathered = made_by_all(2, [&](int process) {
    return gather_counters(*worlds[static_cast<std::size_t>(process)], 60);
  });
  const auto count = [&](std::size_t process, const char* key) {
    return gathered[0].find("processes")->array.at(process).find(key)->integer;
  };
  EXPECT_EQ(count(0, "tensor_bytes_sent"), 4040);
  EXPECT_EQ(count(0, "tensor_bytes_received"), 0);
  EXPECT_EQ(count(0, "messages_sent"), 2);
  EXPECT_EQ(count(1, "tensor_bytes_received"), 4040);
  EXPECT_EQ(count(1, "bulk_bytes_received"), 40);
  EXPECT_EQ(count(1, "message_peers"), 1);
  EXPECT_GE(count(1, "sockets"), 4);
  worlds[0]->counters().restart();
  EXPECT_EQ(worlds[0]->counters()[Counter::kTensorBytesSent], 0);
  EXPECT_EQ(worlds[0]->counters()[Counter::kMessagePeers], 1);
  close_all(worlds);
}

// The collectives of a sharded step, and of a replicated one.
void exchange_one_step(Communicator& comm, int64_t elements) {
  std::vector<int> ranks(static_cast<std::size_t>(comm.world_size()));
  std::iota(ranks.begin(), ranks.end(), 0);
  const std::unique_ptr<Group> group = comm.group(ranks, 0);
  at::Tensor whole = at::zeros({elements});
  const at::Tensor own = at::zeros({elements / comm.world_size()});
  group->backend()->start_all_gather(whole, own)->wait();
  group->backend()->start_reduce_scatter(own, whole)->wait();
  group->all_reduce_sum(whole);
}

// Gloo sends with writev(), which the kernel counts.
double bytes_written_by_process() {
  std::ifstream file("/proc/self/io");
  std::string key;
  double bytes = 0;
  file >> key >> bytes >> key >> bytes;
  EXPECT_EQ(key, "wchar:");
  return bytes;
}

TEST(ProcessCounters, CollectivesSendWhatIsCounted) {
  constexpr int64_t kElements = 1 << 20;
  constexpr int64_t kBytesOfEach = 4 * kElements * 3;  // four times 3/4 of the tensor
  Worlds worlds = backend_worlds(4, 60);
  const double before = bytes_written_by_process();
  const auto errors = on_all_ranks(
      worlds, [](int /*rank*/, Communicator& comm) { exchange_one_step(comm, kElements); });
  EXPECT_EQ(thrown(errors), "");
  // Headers add less than 1%. With Gloo's own reduce-scatter the ratio would be 1.25.
  EXPECT_NEAR((bytes_written_by_process() - before) / (4.0 * kBytesOfEach), 1, 0.01);
  for (const auto& world : worlds) {
    EXPECT_EQ(world->counters()[Counter::kTensorBytesSent], kBytesOfEach);
  }
  close_all(worlds);
}

class InstantBackend final : public c10d::Backend {
 public:
  using c10d::Backend::Backend;
  using Started = c10::intrusive_ptr<c10d::Work>;

  Started allreduce(std::vector<at::Tensor>&, const c10d::AllreduceOptions&) override {
    return done();
  }
  Started all_gather_single(at::Tensor&, at::Tensor&, const c10d::AllgatherOptions&) override {
    return done();
  }
  Started reduce_scatter_single(at::Tensor&, at::Tensor&,
                                const c10d::ReduceScatterOptions&) override {
    return done();
  }

 private:
  static Started done() {
    const auto future = c10::make_intrusive<c10::ivalue::Future>(c10::NoneType::get());
    future->markCompleted();
    return c10d::Work::create_from_future(future);
  }
};

// One process of a world whose others do not exist.
class LoneWire final : public Wire {
 public:
  LoneWire(int own, int count) : own_(own), count_(count) {}

  std::string engine() const override { return "lone"; }
  int process() const override { return own_; }
  int num_processes() const override { return count_; }
  std::string host_of(int other) const override { return std::to_string(other / 8); }
  void start(WireListener&) override {}
  uint64_t send(int, const Frame&, at::Tensor) override { return 0; }
  bool wait_sent(int, uint64_t, double) override { return true; }
  void close(double, bool) override {}
  ConnectBackend backend() const override {
    return [](const BackendPlace& place) {
      return std::make_shared<InstantBackend>(place.member, place.num_members);
    };
  }

 private:
  int own_;
  int count_;
};

// Only communicators and message peers have threads.
TEST(ProcessCounters, AProcessOfALargeWorldNeedsOneCommunicatorAndNoMessagePeer) {
  for (const int count : {64, 1024}) {
    for (const int process : {0, count / 2}) {
      JoinedOptions options;
      options.num_ranks = count;
      JoinedWorld world(std::make_unique<LoneWire>(process, count), options);
      use_backend(world);
      exchange_one_step(*world.communicator(process), 1024);
      EXPECT_EQ(world.counters()[Counter::kCommunicators], 1);
      EXPECT_EQ(world.counters()[Counter::kMessagePeers], 0);
      EXPECT_EQ(world.counters()[Counter::kTensorBytesSent], 4 * 4096 * (count - 1) / count);
    }
  }
}

}  // namespace
}  // namespace millrace
