// Compares a segment whose steady state is repeated with its full lowering.
#pragma once

#include <gtest/gtest.h>

#include <algorithm>
#include <limits>
#include <utility>
#include <vector>

#include "millrace/planning/schedule/interpret.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/steady_state.h"

namespace millrace::testing {

inline constexpr int64_t kNoStop = std::numeric_limits<int64_t>::max();

// Logs every call. Entering step k is logged as a FREE of microbatch k in stage -1.
class CallLog final : public ActionHandler {
 public:
  explicit CallLog(int64_t stop) : stop_(stop) {}

  void forward(const Action& action) override { calls.push_back(action); }
  void backward(const Action& action) override { calls.push_back(action); }
  void input_gradient(const Action& action) override { calls.push_back(action); }
  void weight_gradient(const Action& action) override { calls.push_back(action); }
  void send(const Action& action) override { calls.push_back(action); }
  void receive(const Action& action) override { calls.push_back(action); }
  void reduce(const Action& action) override { calls.push_back(action); }
  void norm(const Action& action) override { calls.push_back(action); }
  void step(const Action& action) override { calls.push_back(action); }
  void gather(const Action& action) override { calls.push_back(action); }
  void free(const Action& action) override { calls.push_back(action); }
  bool enter_step(int64_t step) override {
    calls.push_back({.kind = ActionKind::kFree, .stage = -1, .first = step});
    return step < stop_;
  }

  ActionList calls;

 private:
  int64_t stop_;
};

template <typename Lowered>
ActionList calls_of(const Lowered& lowered, int rank, int64_t num_steps, int64_t stop) {
  CallLog log(stop);
  const int64_t done = interpret(lowered, rank, num_steps, log);
  EXPECT_EQ(done, log.calls.empty() ? 0 : std::min(num_steps, stop));
  return std::move(log.calls);
}

inline void expect_same_as_full(const Schedule& schedule, const Plan& plan, bool clips = false) {
  const std::vector<StageLink> links = chain_links(plan.num_stages());
  constexpr int64_t kHuge = int64_t{1} << 40;
  const LoweredSegment huge = lower_segment(schedule, plan, kHuge, links, clips);
  ASSERT_LT(huge.lowered.num_steps, 100);
  const int64_t period = huge.steady.microbatches.length / schedule.num_microbatches;
  const int64_t round = huge.lowered.round_steps;
  // Too short to repeat, and then every length of the last, incomplete period.
  std::vector<int64_t> lengths = {1, huge.lowered.num_steps};
  for (int64_t rest = 0; rest < period; ++rest) {
    lengths.push_back(huge.lowered.num_steps + 3 * period + rest);
  }
  for (const int64_t num_steps : lengths) {
    const LoweredSegment segment = lower_segment(schedule, plan, num_steps, links, clips);
    const LoweredSchedule full = lower(schedule, plan, num_steps, links, clips);
    EXPECT_EQ(segment.steady.microbatches.repeats > 0, num_steps > huge.lowered.num_steps);
    const int64_t stop = num_steps * 2 / 3 / round * round;
    for (int rank = 0; rank < plan.workers; ++rank) {
      SCOPED_TRACE(::testing::Message() << num_steps << " steps, rank " << rank);
      ASSERT_TRUE(calls_of(segment, rank, num_steps, kNoStop) ==
                  calls_of(full, rank, num_steps, kNoStop));
      const ActionList drained = calls_of(full, rank, num_steps, stop);
      ASSERT_TRUE(calls_of(segment, rank, num_steps, stop) == drained);
      // Returns at the stop, without walking through the remaining periods.
      ASSERT_TRUE(calls_of(huge, rank, kHuge, stop) == drained);
    }
  }
}

}  // namespace millrace::testing
