// Collectives and grouped messages on c10d backends. The same bodies run on Gloo and on the mock.
#include <gmock/gmock.h>

#include <future>
#include <memory>
#include <numeric>
#include <vector>

#include "millrace/planning/collective/program.h"
#include "tests/base/caught.h"
#include "tests/comm/joined/mock_backend.h"

namespace millrace {
namespace {

std::unique_ptr<Group> group_of_world(Communicator& comm) {
  std::vector<int> ranks(static_cast<std::size_t>(comm.world_size()));
  std::iota(ranks.begin(), ranks.end(), 0);
  return comm.group(ranks, 0);
}

at::Device mock_device_of(int rank) { return millrace::testing::test_device(rank % 2); }

// Small integers, so that every order of additions is exact, also in 16 bits.
at::Tensor terms_of(int rank, int64_t size, at::ScalarType dtype = at::kFloat) {
  return at::arange(size, at::kLong).mul(rank + 1).add(rank).remainder(23).to(dtype);
}

void check_collectives(Group& group, at::Device device, int64_t shard, at::ScalarType dtype) {
  const int rank = group.member();
  const auto count = static_cast<int>(group.ranks().size());
  std::vector<at::Tensor> shards;
  at::Tensor sum = at::zeros({count * shard}, dtype);
  for (int each = 0; each < count; ++each) {
    shards.push_back(terms_of(each, shard, dtype));
    sum += terms_of(each, count * shard, dtype);
  }
  const at::Tensor terms = terms_of(rank, count * shard, dtype);
  const at::Tensor input = terms.clone().to(device);
  const at::Tensor gathered = at::zeros_like(input);
  const at::Tensor scattered = at::zeros({shard}, input.options());
  BackendCollectives* backend = group.backend();
  ASSERT_NE(backend, nullptr);
  const auto gathering =
      backend->start_all_gather(gathered, terms_of(rank, shard, dtype).to(device));
  backend->start_reduce_scatter(scattered, input)->wait();
  gathering->wait();
  EXPECT_TRUE(gathered.cpu().equal(at::cat(shards)));
  EXPECT_TRUE(scattered.cpu().equal(sum.narrow(0, rank * shard, shard)));
  EXPECT_TRUE(input.cpu().equal(terms));

  const at::Tensor in_place = input.narrow(0, rank * shard, shard);
  backend->start_reduce_scatter(in_place, input)->wait();
  backend->start_all_gather(input, in_place)->wait();
  EXPECT_TRUE(input.cpu().equal(sum));

  input.copy_(terms);
  backend->start_all_reduce(input)->wait();
  EXPECT_TRUE(input.cpu().equal(sum));
}

void check_broadcasts(Group& group, at::Device device) {
  for (int root = 0; root < std::ssize(group.ranks()); ++root) {
    for (const int64_t size : {0, 1, 3001}) {
      const at::Tensor values = terms_of(group.member(), size, at::kShort).to(device);
      group.broadcast(values, root);
      EXPECT_TRUE(values.cpu().equal(terms_of(root, size, at::kShort))) << root;
    }
  }
}

void check_small_collectives(Communicator& comm, at::Device device) {
  const std::unique_ptr<Group> group = group_of_world(comm);
  for (const at::ScalarType dtype : {at::kFloat, at::kDouble, at::kBFloat16, at::kHalf}) {
    check_collectives(*group, device, 37, dtype);
  }
  check_collectives(*group, device, 0, at::kFloat);
  check_broadcasts(*group, device);
}

// Around a ring, which would deadlock if each send blocked by itself.
void check_posts(Communicator& comm, at::Device device) {
  const int next = (comm.rank() + 1) % comm.world_size();
  const int previous = (comm.rank() + comm.world_size() - 1) % comm.world_size();
  const MessageTag first{.tensor = 0};
  const MessageTag absent{.tensor = 1};
  const MessageTag last{.tensor = 2};
  comm.post({{next, first, terms_of(comm.rank(), 6).to(device).view({2, 3}).t()},
             {next, absent, at::Tensor()},
             {next, last, terms_of(comm.rank(), 5 + comm.rank(), at::kLong).to(device)}},
            {{previous, first}, {previous, absent}, {previous, last}});
  const at::Tensor integers = comm.receive(previous, last, nullptr, nullptr);
  EXPECT_EQ(integers.device(), device);
  EXPECT_TRUE(integers.cpu().equal(terms_of(previous, 5 + previous, at::kLong)));
  EXPECT_FALSE(comm.receive(previous, absent, nullptr, nullptr).defined());
  EXPECT_TRUE(comm.receive(previous, first, nullptr, nullptr)
                  .cpu()
                  .equal(terms_of(previous, 6).view({2, 3}).t()));
}

void run_and_close(Worlds& worlds, const std::function<void(int, Communicator&)>& body) {
  EXPECT_EQ(thrown(on_all_ranks(worlds, body)), "");
  close_all(worlds);
}

TEST(JoinedBackend, GlooEqualsSerialResultsAndStagesDeviceTensors) {
  for (const int count : {2, 4}) {
    Worlds worlds = backend_worlds(count, 60);
    run_and_close(worlds, [](int rank, Communicator& comm) {
      check_small_collectives(comm, at::kCPU);
      check_small_collectives(comm, mock_device_of(rank));
    });
  }
}

TEST(JoinedBackend, GlooReducesLargeShardsInPieces) {
  Worlds worlds = backend_worlds(3, 60);
  run_and_close(worlds, [](int /*rank*/, Communicator& comm) {
    check_collectives(*group_of_world(comm), at::kCPU, (1 << 19) + 5, at::kDouble);
  });
}

TEST(JoinedBackend, LargeSumsAndBroadcastsTakeSeveralCalls) {
  Worlds worlds = backend_worlds(2, 60);
  run_and_close(worlds, [](int rank, Communicator& comm) {
    const std::unique_ptr<Group> group = group_of_world(comm);
    const at::Tensor values = at::arange(kPieceBytes / 8 + 3, at::kDouble);
    at::Tensor own = values * (rank + 1);
    group->all_reduce_sum(own);
    group->broadcast(own.mul_(rank), 1);
    EXPECT_TRUE(own.equal(values * 3));
  });
  EXPECT_EQ(worlds[0]->counters()[Counter::kMessagesSent], 4);
}

TEST(JoinedBackend, TheMockEqualsSerialResultsOnOneCommunicatorInEitherOrder) {
  for (const bool fixed : {false, true}) {
    MockNetwork network;
    Worlds worlds = mock_worlds(network, 3);
    run_and_close(worlds, [&](int rank, Communicator& comm) {
      EXPECT_EQ(comm.fix_order(fixed), fixed);
      check_small_collectives(comm, mock_device_of(rank));
      check_posts(comm, mock_device_of(rank));
    });
    EXPECT_EQ(worlds[0]->counters()[Counter::kCommunicators], 1);
  }
}

TEST(JoinedBackend, GlooRunsTheCodeOfADeviceBackend) {
  Worlds worlds = worlds_with_gloo_for_nccl(3);
  run_and_close(worlds, [](int /*rank*/, Communicator& comm) {
    ASSERT_TRUE(comm.fix_order(true));
    check_posts(comm, at::kCPU);
    check_small_collectives(comm, at::kCPU);
  });
}

TEST(JoinedBackend, AFixedOrderNeedsNoHostMessageAndNoOrderAHostWait) {
  for (const bool fixed : {false, true}) {
    MockNetwork network;
    Worlds worlds = mock_worlds(network, 4);
    millrace::testing::take_device_counts();
    run_and_close(worlds, [&](int rank, Communicator& comm) {
      comm.fix_order(fixed);
      at::Tensor values = at::ones({8}, at::TensorOptions(mock_device_of(rank)));
      comm.group({rank % 2, rank % 2 + 2}, 0)->all_reduce_sum(values);
      const ProcessCounters& counters = worlds[static_cast<std::size_t>(rank)]->counters();
      EXPECT_EQ(counters[Counter::kMessagesSent] == 1, fixed);
      EXPECT_EQ(counters[Counter::kCommunicators], 2);
      comm.post({PostedSend{rank ^ 1, {}, values}}, {PostedReceive{rank ^ 1, {}}});
      comm.receive(rank ^ 1, {}, nullptr, nullptr).add_(values);
    });
    EXPECT_EQ(millrace::testing::take_device_counts().host_waits, 0);
  }
}

TEST(JoinedBackend, AWrongOrderBlocksOnTheMockUntilAnAbort) {
  MockNetwork network;
  Worlds worlds = mock_worlds(network, 2);
  auto errors = std::async(std::launch::async, [&] {
    return on_all_ranks(worlds, [](int rank, Communicator& comm) {
      comm.fix_order(true);
      comm.post({PostedSend{1 - rank, {}, terms_of(rank, 3).to(mock_device_of(rank))}}, {});
      comm.post({}, {PostedReceive{1 - rank, {}}});
    });
  });
  EXPECT_TRUE(network.await_blocked(2));
  worlds[0]->abort(Error(ErrorCode::kNoSpace, "the disk is full"));
  for (const std::optional<Error>& error : errors.get()) {
    ASSERT_TRUE(error.has_value());
    EXPECT_THAT(error->message(), ::testing::HasSubstr("the disk is full"));
  }
}

TEST(JoinedBackend, ATimeoutOnTheDeviceFailsBarriersAndEndsWaits) {
  MockNetwork network;
  Worlds worlds = mock_worlds(network, 2);
  network.error = c10d::ErrorType::TIMEOUT;
  const auto times_out = ::testing::HasSubstr("the devices of processes 0, 1 did not finish");
  EXPECT_THAT(caught([&] { worlds[0]->exchange("", 60); }).message(), times_out);
  EXPECT_THAT(
      caught([&] { worlds[1]->communicator(1)->receive(0, {}, nullptr, nullptr); }).message(),
      times_out);
}

// With a delay the wire has no backend.
TEST(JoinedBackend, BroadcastsReachRanksThatShareAProcess) {
  for (const double delay_s : {0.0, 1e-4}) {
    Worlds worlds = joined_worlds(5, 3, 60, {}, delay_s);
    const auto errors = run_ranks(3, [&](int process) {
      JoinedWorld& world = *worlds[static_cast<std::size_t>(process)];
      world.reduce_by({}, nullptr, Sums::kBackend);
      for (const int root : {2, 0}) {
        const at::Tensor values = terms_of(process, 2000, at::kByte);
        world.broadcast_tensor(values, root);
        EXPECT_TRUE(values.equal(terms_of(root, 2000, at::kByte)));
      }
      EXPECT_EQ(world.counters()[Counter::kCommunicators], delay_s > 0 ? 0 : 1);
    });
    EXPECT_EQ(thrown(errors), "");
    run_and_close(worlds, [](int /*rank*/, Communicator& comm) {
      const std::unique_ptr<Group> group = group_of_world(comm);
      EXPECT_EQ(group->backend(), nullptr);
      check_broadcasts(*group, at::kCPU);
    });
  }
}

TEST(JoinedBackend, RejectsUnequalShardsAndUnknownRoots) {
  Worlds worlds = backend_worlds(2, 60);
  run_and_close(worlds, [](int /*rank*/, Communicator& comm) {
    const std::unique_ptr<Group> group = group_of_world(comm);
    const Error shards =
        caught([&] { group->backend()->start_all_gather(at::ones({5}), at::ones({2})); });
    EXPECT_THAT(shards.message(), ::testing::HasSubstr("equal shards"));
    const Error root = caught([&] { group->broadcast(at::ones({1}), 2); });
    EXPECT_THAT(root.message(), ::testing::HasSubstr("a root from 0 to 1"));
  });
}

// Rank 0 starts a gather that rank 1 never joins. Returns how it ends after `event(worlds)`.
Error end_of_lone_gather(double timeout_s, const std::function<void(Worlds&)>& event) {
  Worlds worlds = backend_worlds(3, timeout_s);
  const auto comms = made_by_all(
      2, [&](int rank) { return worlds[static_cast<std::size_t>(rank)]->communicator(rank); });
  const auto groups = made_by_all(2, [&](int rank) {
    std::unique_ptr<Group> group = comms[static_cast<std::size_t>(rank)]->group({0, 1});
    group->barrier();
    return group;
  });
  const auto pending = groups[0]->backend()->start_all_gather(at::ones({2}), at::ones({1}));
  auto end = std::async(std::launch::async, [&] { return caught([&] { pending->wait(); }); });
  std::vector<RankWait> waits;
  while (waits.empty() && end.wait_for(std::chrono::milliseconds(1)) != std::future_status::ready) {
    waits = worlds[0]->waits();
  }
  EXPECT_THAT(waits, ::testing::ElementsAre(::testing::Field(&RankWait::from, 1)));
  event(worlds);
  return end.get();
}

TEST(JoinedBackend, AGlooCollectiveEndsWithAnAbortALossOrItsDeadline) {
  const Error aborted = end_of_lone_gather(
      60, [](Worlds& worlds) { worlds[1]->abort(Error(ErrorCode::kNoSpace, "the disk is full")); });
  EXPECT_THAT(aborted.message(), ::testing::HasSubstr("the disk is full"));
  const Error lost = end_of_lone_gather(60, [](Worlds& worlds) { worlds.pop_back(); });
  EXPECT_THAT(lost.message(), ::testing::HasSubstr("process 2 (rank 2)"));
  const Error late = end_of_lone_gather(0.1, [](Worlds& /*worlds*/) {});
  EXPECT_EQ(late.code(), ErrorCode::kTimeout);
  EXPECT_THAT(late.message(), ::testing::HasSubstr("processes 0, 1"));
}

}  // namespace
}  // namespace millrace
