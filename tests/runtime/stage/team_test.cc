#include "millrace/runtime/stage/team.h"

#include <gtest/gtest.h>
#include <sched.h>

#include <atomic>
#include <latch>
#include <mutex>
#include <set>
#include <stdexcept>
#include <thread>

#include "millrace/base/clock.h"
#include "millrace/base/cores.h"
#include "millrace/comm/inproc/inproc.h"
#include "millrace/model/intra_op.h"
#include "millrace/runtime/worker/board.h"
#include "millrace/runtime/worker/gate.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

TEST(Team, RanksOnTheCallersTeamRunAtOnceWithOneThreadEach) {
  Team team;
  team.set_threads(3, {});
  const auto ignore = [](const Error&) {};
  team.run({0}, ignore, [&](int) {
    ASSERT_TRUE(has_team_of(3));
    EXPECT_FALSE(has_team_of(2));
    std::latch all(3);
    std::atomic<int> sum = 0;
    run_ranks_on_own_team({1, 2, 4}, ignore, [&](int rank) {
      all.arrive_and_wait();
      EXPECT_EQ(intra_op_threads().count, 1);
      EXPECT_FALSE(has_team_of(1));
      sum += rank;
    });
    EXPECT_EQ(sum, 7);
    const auto fail_in_last = [](int rank) { MILLRACE_CHECK(rank != 4); };
    EXPECT_EQ(caught([&] { run_ranks_on_own_team({1, 2, 4}, ignore, fail_in_last); }).rank(), 4);
    EXPECT_EQ(intra_op_threads().count, 3);
  });
}

TEST(Team, ARankKeepsItsThreadAlsoAfterAFailure) {
  static thread_local int runs_here = 0;
  std::vector<int> counts(2);
  Team team;
  const auto count = [&](int rank) { counts[rank] = ++runs_here; };
  const auto ignore = [](const Error&) {};
  team.run({0, 1}, ignore, count);
  EXPECT_THROW(team.run({0, 1}, ignore, [](int) { throw std::runtime_error("failed"); }), Error);
  team.run({1}, ignore, count);
  team.run({1, 0}, ignore, count);
  EXPECT_EQ(counts, std::vector<int>({2, 3}));
}

int own_cpu_count() {
  cpu_set_t mask;
  EXPECT_EQ(::sched_getaffinity(0, sizeof(mask), &mask), 0);
  return CPU_COUNT(&mask);
}

TEST(Team, OnlyTheRankHasItsThreadsAndItsCpus) {
  const std::vector<int> cpus = usable_cpus();
  Team team;
  team.set_threads(3, {{0, {cpus.back()}}});
  std::mutex mutex;
  std::set<std::thread::id> threads;
  const auto work = [&](int /*rank*/) {
    parallel_ranges(3, 1 << 20, [&](int64_t /*begin*/, int64_t /*end*/) {
      EXPECT_EQ(own_cpu_count(), 1);
      EXPECT_EQ(::sched_getcpu(), cpus.back());
      const std::lock_guard lock(mutex);
      threads.insert(std::this_thread::get_id());
    });
    EXPECT_EQ(usable_cpus(), cpus);
    Background helper;
    helper.wait(helper.start([&] {
      EXPECT_EQ(own_cpu_count(), std::ssize(cpus));
      EXPECT_EQ(intra_op_threads().count, 1);
    }));
    EXPECT_EQ(intra_op_threads().count, 3);
    const auto fail = [](int64_t /*begin*/, int64_t /*end*/) { throw std::range_error("failed"); };
    EXPECT_THROW(parallel_ranges(3, 1 << 20, fail), std::range_error);
  };
  team.run(
      {0}, [](const Error&) {}, work);
  EXPECT_EQ(threads.size(), 3U);
  EXPECT_EQ(own_cpu_count(), std::ssize(cpus));
}

TEST(Team, FirstCauseIsWhatTheCallerSees) {
  InprocWorld world(3, 30);
  const double start_s = monotonic_s();
  try {
    run_ranks(
        {0, 1, 2}, [&](const Error& cause) { world.abort(cause); },
        [&](int rank) {
          const auto comm = world.communicator(rank);
          if (rank == 1) {
            throw std::runtime_error("the device fell off");
          }
          comm->receive(1, {100, 0, 0}, nullptr, nullptr);  // never comes
        });
    FAIL() << "expected an error";
  } catch (const Error& error) {
    EXPECT_EQ(error.rank(), 1);
    EXPECT_NE(std::string(error.what()).find("the device fell off"), std::string::npos)
        << error.what();
  }
  EXPECT_LT(monotonic_s() - start_s, 10) << "others were woken, not left to their deadline";
}

TEST(Team, OutOfMemoryIsSaidAsSuch) {
  try {
    run_ranks(
        {0}, [](const Error&) {}, [](int) { throw std::bad_alloc(); });
    FAIL();
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), ErrorCode::kOutOfMemory);
    EXPECT_EQ(error.rank(), 0);
  }
}

TEST(StepGate, AllRanksStopAtTheSameStep) {
  StepGate gate;
  EXPECT_TRUE(gate.enter(0));
  EXPECT_TRUE(gate.enter(1));  // one rank is ahead
  gate.request_stop();
  EXPECT_FALSE(gate.enter(2));
  EXPECT_TRUE(gate.enter(1)) << "the rank behind completes what the other began";
  gate.request_stop();
  EXPECT_FALSE(gate.enter(2));
}

// A stage of three replicas is in the middle of a round.
TEST(StepGate, StopsOnlyWhereAllRoundsEnd) {
  StepGate gate(3);
  EXPECT_TRUE(gate.enter(3));
  gate.request_stop();
  EXPECT_TRUE(gate.enter(4));
  EXPECT_TRUE(gate.enter(5));
  EXPECT_FALSE(gate.enter(6));
  StepGate before(3);
  before.request_stop();
  EXPECT_FALSE(before.enter(0));
}

TEST(StepBoard, SumsReportsAndKeepsOrder) {
  StepBoard board([](int64_t step) { return step == 0 ? 4 : 3; }, 2);
  board.report(1, 0, {.loss = 5, .correct = 1, .samples = 2});
  board.report(0, 0, {.loss = 1, .correct = 1, .samples = 2});
  EXPECT_FALSE(board.next(0.0)) << "2 of 4 samples";
  board.report(1, 1, {.loss = 6, .correct = 0, .samples = 1});
  EXPECT_FALSE(board.next(0.0)) << "step 0 comes first";
  board.report(0, 1, {.loss = 2, .correct = 1, .samples = 2});
  const auto first = board.next(0.0);
  ASSERT_TRUE(first);
  EXPECT_EQ(first->step, 0);
  EXPECT_EQ(first->sums.loss, 3);
  EXPECT_EQ(first->sums.samples, 4);
  const auto second = board.next(0.0);
  ASSERT_TRUE(second);
  EXPECT_EQ(second->sums.correct, 1);
  EXPECT_EQ(second->sums.samples, 3);
  board.close();
  EXPECT_FALSE(board.next(5.0));
  EXPECT_TRUE(board.closed());
}

// As when another process is ahead of this one's stream.
TEST(StepBoard, CompletesAStepWhoseSizeIsKnownOnlyAfterItsReports) {
  int64_t size = -1;
  StepBoard board([&size](int64_t /*step*/) { return size; }, 1);
  board.report(0, 0, {.loss = 1, .correct = 0, .samples = 2});
  EXPECT_FALSE(board.next(0.0));
  size = 2;
  EXPECT_TRUE(board.next(0.0));
  EXPECT_TRUE(board.wait_complete(1, 0.0));
}

}  // namespace
}  // namespace millrace
