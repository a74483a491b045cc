#include "millrace/comm/transport/deadline.h"

#include <gmock/gmock.h>

#include <chrono>
#include <latch>
#include <thread>

#include "millrace/comm/transport/mailbox.h"
#include "millrace/comm/transport/meeting.h"
#include "tests/base/caught.h"
#include "tests/comm/transport/threads.h"

namespace millrace {
namespace {

constexpr double kStallS = 0.05;

void outlast_the_timeout() {
  std::this_thread::sleep_for(std::chrono::duration<double>(4 * kStallS));
}

// Like a team, with all ranks at work before any of them waits.
std::vector<std::optional<Error>> run_working(ActivityMonitor& activity, int num_ranks,
                                              const std::function<void(int)>& body) {
  std::latch started(num_ranks);
  return run_ranks(num_ranks, [&](int rank) {
    const WorkScope working(&activity);
    started.arrive_and_wait();
    body(rank);
  });
}

TEST(Deadline, AChainOfWaitsOutlastsTheTimeoutWhileOneRankWorks) {
  ActivityMonitor activity;
  Mailboxes<int> boxes(3, kStallS, kMaxHeldMessages, 0, &activity);
  Meeting meeting({0, 1, 2}, kStallS, boxes.abort_flag(), 0, &activity);
  const auto errors = run_working(activity, 3, [&](int rank) {
    Mailboxes<int>::Arrival arrival;
    if (rank == 0) {
      outlast_the_timeout();
      boxes.send(0, 1, {}, {}, 7);
      outlast_the_timeout();
    } else if (rank == 1) {
      boxes.send(1, 2, {}, {}, boxes.receive(1, 0, {}, nullptr));
    } else {
      EXPECT_TRUE(boxes.receive_any(2, 0, -1, arrival));
      EXPECT_EQ(arrival.payload, 7);
    }
    meeting.arrive(rank, 0, {}, nullptr);
  });
  EXPECT_EQ(thrown(errors), "");
}

TEST(Deadline, ADeadlockEndsAndNamesTheKey) {
  ActivityMonitor activity;
  Mailboxes<int> boxes(3, kStallS, kMaxHeldMessages, 0, &activity);
  Meeting meeting({0, 1}, kStallS, boxes.abort_flag(), 0, &activity);
  const auto errors = run_working(activity, 3, [&](int rank) {
    if (rank == 0) {
      boxes.receive(0, 1, {}, nullptr);
    } else if (rank == 1) {
      meeting.arrive(1, 0, {}, nullptr);
    }  // a rank that has finished makes no progress
  });
  for (const int rank : {0, 1}) {
    ASSERT_TRUE(errors[rank].has_value());
    EXPECT_EQ(errors[rank]->code(), ErrorCode::kTimeout);
    EXPECT_THAT(errors[rank]->message(), ::testing::HasSubstr("parallel.timeout_s"));
  }
}

TEST(Deadline, TheLongestWaitBoundsARankThatWorksForEver) {
  ActivityMonitor activity(/*longest_wait_s=*/3 * kStallS);
  Mailboxes<int> boxes(2, kStallS, kMaxHeldMessages, 0, &activity);
  const WorkScope working(&activity);
  double waited_s = 0;
  const auto errors = run_ranks(1, [&](int) { boxes.receive(0, 1, {}, nullptr, &waited_s); });
  ASSERT_TRUE(errors[0].has_value());
  EXPECT_EQ(errors[0]->code(), ErrorCode::kTimeout);
  EXPECT_GT(waited_s, 2 * kStallS);
}

TEST(Deadline, AWaitWithItsOwnLimitIgnoresProgress) {
  ActivityMonitor activity;
  Mailboxes<int> boxes(2, kStallS, kMaxHeldMessages, 0, &activity);
  const WorkScope working(&activity);
  Mailboxes<int>::Arrival arrival;
  run_ranks(1, [&](int) { EXPECT_FALSE(boxes.receive_any(0, 0, kStallS, arrival)); });
}

TEST(Deadline, NestedScopesCountAThreadOnce) {
  ActivityMonitor activity;
  Mailboxes<int> boxes(2, kStallS, kMaxHeldMessages, 0, &activity);
  const WorkScope outer(&activity);
  const WorkScope inner(&activity);
  const WaitScope waiting(&activity);
  EXPECT_EQ(ActivityMonitor::of_this_thread(), nullptr);
  EXPECT_EQ(caught([&] { boxes.receive(0, 1, {}, nullptr); }).code(), ErrorCode::kTimeout);
}

}  // namespace
}  // namespace millrace
