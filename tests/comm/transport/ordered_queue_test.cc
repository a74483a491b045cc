#include "millrace/comm/transport/ordered_queue.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <future>
#include <string>
#include <vector>

namespace millrace {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::ThrowsMessage;

OrderedQueue::Operation logged(const std::string& name, std::vector<std::string>& log) {
  return {name, [name, &log] { log.push_back(name); }};
}

TEST(OrderedQueue, ProcessesThatProposeInOppositeOrdersRunInOne) {
  AbortFlag flag;
  std::vector<std::string> first_log;
  std::vector<std::string> second_log;
  OrderedQueue first({.process = 0, .num_processes = 2}, flag);
  OrderedQueue second({.process = 1, .num_processes = 2}, flag);
  const int64_t a0 = first.propose(logged("a", first_log));
  const int64_t b0 = first.propose(logged("b", first_log));
  const int64_t b1 = second.propose(logged("b", second_log));
  const int64_t a1 = second.propose(logged("a", second_log));
  const int64_t a = std::max(a0, a1);
  const int64_t b = std::max(b0, b1);
  first.settle(a0, a);
  second.settle(a1, a);
  first.settle(b0, b);
  second.settle(b1, b);
  first.wait(a, "a");
  second.wait(a, "a");
  EXPECT_THAT(first_log, ElementsAre("b", "a"));
  EXPECT_THAT(second_log, ElementsAre("b", "a"));
}

TEST(OrderedQueue, ProposesBeyondEverySettledPosition) {
  AbortFlag flag;
  std::vector<std::string> log;
  OrderedQueue queue({.process = 0, .num_processes = 3}, flag);
  queue.settle(queue.propose(logged("early", log)), 1001);
  EXPECT_GT(queue.propose(logged("late", log)), 1001);
}

TEST(OrderedQueue, AFailureIsReportedAndNothingRunsAfterIt) {
  AbortFlag flag;
  std::vector<std::string> log;
  std::promise<Error> reported;
  std::future<Error> failure = reported.get_future();
  OrderedQueue queue({.on_failure = [&](const Error& error) { reported.set_value(error); }}, flag);
  const int64_t stuck =
      queue.propose({"the stuck one", [] { throw Error(ErrorCode::kTimeout, "it gave up"); }});
  const int64_t next = queue.propose(logged("next", log));
  queue.settle(next, next);
  queue.settle(stuck, stuck);
  EXPECT_EQ(failure.get().code(), ErrorCode::kTimeout);
  EXPECT_THAT([&] { queue.wait(next, "next"); }, ThrowsMessage<Error>(HasSubstr("it gave up")));
  queue.stop();
  EXPECT_TRUE(log.empty());
}

TEST(OrderedQueue, AWaitBehindAnUnsettledProposalHasADeadline) {
  AbortFlag flag;
  std::vector<std::string> log;
  OrderedQueue queue({.timeout_s = 0.02}, flag);
  queue.propose(logged("unsettled", log));
  const int64_t held = queue.propose(logged("held", log));
  queue.settle(held, held);
  EXPECT_THAT([&] { queue.wait(held, "held"); },
              ThrowsMessage<Error>(HasSubstr("held did not finish")));
}

TEST(OrderedQueue, NothingRunsAfterAnAbort) {
  AbortFlag flag;
  OrderedQueue queue({.on_failure = [](const Error& error) { ADD_FAILURE() << error.what(); }},
                     flag);
  const int64_t stuck = queue.propose({"the stuck one", [] { ADD_FAILURE() << "it ran"; }});
  flag.raise(Error(ErrorCode::kNoSpace, "the disk is full"));
  queue.settle(stuck, stuck);
  EXPECT_THAT([&] { queue.wait(stuck, "the stuck one"); },
              ThrowsMessage<Error>(HasSubstr("the disk is full")));
}

}  // namespace
}  // namespace millrace
