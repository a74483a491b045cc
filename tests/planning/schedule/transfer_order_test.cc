// Runs what the interpreter posts on a model of the strictest backend: nothing is buffered, a rank
// has one operation in progress, and the messages of two ranks are matched by their order alone.
// A transfer that is possible stays possible, so one interleaving decides for all.
#include "millrace/planning/schedule/transfer_order.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <deque>
#include <numeric>
#include <string>
#include <utility>
#include <vector>

#include "millrace/planning/schedule/interpret.h"
#include "millrace/planning/schedule/layerwise.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/split.h"
#include "tests/planning/schedule/schedule_testing.h"

namespace millrace {
namespace {

// A group of messages, or a collective.
struct BlockingCall {
  ActionList messages{};
  std::vector<int> members{};
  int stage = 0;
};
using BlockingCalls = std::vector<std::deque<BlockingCall>>;  // by rank

class BlockingCallRecorder final : public ActionHandler {
 public:
  BlockingCallRecorder(const LoweredSchedule& lowered, int rank)
      : lowered_(lowered), layerwise_(layerwise_stages(lowered)), rank_(rank) {}

  bool enter_step(int64_t /*step*/) override { return true; }
  void forward(const Action& action) override { pass(action); }
  void backward(const Action& action) override { pass(action); }
  void input_gradient(const Action& action) override { pass(action); }
  void weight_gradient(const Action& action) override { pass(action); }
  void reduce(const Action& action) override { meet_replicas(action); }
  void gather(const Action& action) override { meet_replicas(action); }
  void step(const Action& /*action*/) override {}
  void free(const Action& /*action*/) override {}
  void norm(const Action& /*action*/) override {
    EXPECT_TRUE(announced_.empty());
    const int last = static_cast<int>(lowered_.ranks.size()) - 1;
    calls.push_back({.members = testing::from_to(0, last), .stage = -1});
  }
  void send(const Action& action) override { calls.push_back({.messages = {action}}); }
  void receive(const Action& action) override {
    if (std::erase(announced_, action) == 0) {
      calls.push_back({.messages = {action}});
    }
  }
  void post(const Action* sent, const ActionList& receives) override {
    announced_.insert(announced_.end(), receives.begin(), receives.end());
    calls.push_back({.messages = receives});
    if (sent != nullptr) {
      calls.back().messages.push_back(*sent);
    }
  }

  std::deque<BlockingCall> calls;

 private:
  void meet_replicas(const Action& action) {
    calls.push_back({.members = lowered_.stage_ranks[static_cast<std::size_t>(action.stage)],
                     .stage = action.stage});
  }
  void pass(const Action& action) {
    if (std::ranges::count(layerwise_, action.stage) > 0) {
      meet_replicas(action);
    } else if (const int parts = lowered_.split_parts; parts > 1) {
      const int first = rank_ / parts * parts;
      calls.push_back({.members = testing::from_to(first, first + parts - 1), .stage = -2});
    }
  }

  const LoweredSchedule& lowered_;
  std::vector<int> layerwise_;
  int rank_;
  ActionList announced_;
};

bool complete_collective(BlockingCalls& calls, std::size_t rank) {
  const BlockingCall own = calls[rank].front();
  for (const int member : own.members) {
    const std::deque<BlockingCall>& other = calls[static_cast<std::size_t>(member)];
    if (other.empty() || other.front().members != own.members || other.front().stage != own.stage) {
      return false;
    }
  }
  for (const int member : own.members) {
    calls[static_cast<std::size_t>(member)].pop_front();
  }
  return true;
}

bool complete_send(BlockingCalls& calls, std::size_t rank) {
  ActionList& own = calls[rank].front().messages;
  const Action sent = own.back();
  std::deque<BlockingCall>& peer = calls[static_cast<std::size_t>(sent.peer)];
  if (!is_send(sent.kind) || peer.empty()) {
    return false;
  }
  ActionList& posted = peer.front().messages;
  const auto match = std::ranges::find_if(posted, [rank](const Action& action) {
    return is_receive(action.kind) && std::cmp_equal(action.peer, rank);
  });
  if (match == posted.end()) {
    return false;
  }
  EXPECT_TRUE(match->first == sent.first && match->stage == sent.peer_stage &&
              match->peer_stage == sent.stage)
      << to_string(*match) << " got the tensor of " << to_string(sent);
  posted.erase(match);
  own.pop_back();
  return true;
}

bool advance_blocking_call(BlockingCalls& calls, std::size_t rank) {
  const BlockingCall& call = calls[rank].front();
  if (!call.members.empty()) {
    return complete_collective(calls, rank);
  }
  if (!call.messages.empty()) {
    return complete_send(calls, rank);
  }
  calls[rank].pop_front();
  return true;
}

bool completes_when_blocking(const LoweredSegment& segment) {
  BlockingCalls calls;
  for (int rank = 0; rank < std::ssize(segment.lowered.ranks); ++rank) {
    BlockingCallRecorder recorder(segment.lowered, rank);
    interpret(segment, rank, 2, recorder);
    calls.push_back(std::move(recorder.calls));
  }
  for (bool moved = true; moved;) {
    moved = false;
    for (std::size_t rank = 0; rank < calls.size(); ++rank) {
      while (!calls[rank].empty() && advance_blocking_call(calls, rank)) {
        moved = true;
      }
    }
  }
  return std::ranges::all_of(calls, [](const auto& left) { return left.empty(); });
}

// With skip connections, every stage sends to every later one.
LoweredSegment ordered_segment(const Schedule& schedule, Shard shard = Shard::kNothing,
                               bool skips = false, int parts = 1) {
  std::vector<StageLink> links;
  for (int from = 0; from < schedule.num_stages; ++from) {
    for (int to = from + 1; to < schedule.num_stages && (skips || to == from + 1); ++to) {
      links.push_back({from, to});
    }
  }
  Plan plan = plan_of_positions(schedule);
  plan.shard = shard;
  return lower_segment(schedule, split_plan(plan, parts), 2, links, /*clips=*/true);
}

TEST(TransferOrder, CrossingMessagesDeadlockUnlessTheyAreOrdered) {
  LoweredSegment segment =
      ordered_segment(make_schedule("1f1b", {.num_ranks = 2, .num_microbatches = 4}));
  EXPECT_TRUE(completes_when_blocking(segment));
  EXPECT_TRUE(std::ranges::any_of(segment.transfers.at(0), [](const TransferGroup& group) {
    return group.sends && !group.receives.empty();
  })) << "in the steady state, sending overlaps receiving";
  segment.transfers.clear();
  EXPECT_FALSE(completes_when_blocking(segment));
}

TEST(TransferOrder, NoBuiltinScheduleDeadlocks) {
  for (const ScheduleEntry& entry : schedules()) {
    for (ScheduleConfig config : testing::offered(entry, {2, 3, 4}, {1, 2, 4, 6, 8})) {
      config.copies = entry.builtin->deals ? 1 : 2;
      SCOPED_TRACE(testing::describe(entry, config));
      const Schedule schedule = make_schedule(entry.name, config);
      if (!schedule.flush) {
        EXPECT_TRUE(order_transfers(lower(schedule, 8)).empty());
        continue;
      }
      EXPECT_TRUE(completes_when_blocking(ordered_segment(schedule)));
      EXPECT_TRUE(completes_when_blocking(ordered_segment(schedule, Shard::kZero1, true, 2)));
      if (entry.builtin->directions == 1) {
        EXPECT_TRUE(completes_when_blocking(ordered_segment(schedule, Shard::kZero3)));
      }
    }
  }
}

TEST(TransferOrder, UnequalReplicasDoNotDeadlock) {
  const std::vector<std::vector<int>> layouts = {{2, 2}, {3, 1}, {1, 3}, {2, 3, 1}, {4, 2, 4}};
  for (const std::vector<int>& replicas : layouts) {
    const int ranks = std::accumulate(replicas.begin(), replicas.end(), 0);
    for (const int microbatches : {1, 2, 5}) {
      const Schedule schedule = make_schedule(
          "1f1b", {.num_ranks = ranks, .num_microbatches = microbatches, .replicas = replicas});
      for (const Shard shard : {Shard::kNothing, Shard::kZero2, Shard::kZero3}) {
        EXPECT_TRUE(completes_when_blocking(ordered_segment(schedule, shard, true)))
            << ::testing::PrintToString(replicas) << " " << microbatches << " " << to_string(shard);
      }
    }
  }
}

TEST(TransferOrder, OnlySynchronousPlansHaveAFixedOrder) {
  const auto is_fixed = [](const std::string& name, const std::string& rule, int64_t bucket_bytes) {
    const Schedule schedule =
        make_schedule(name, {.num_ranks = 2, .num_microbatches = name == "pipedream" ? 1 : 2});
    Plan plan = plan_of_positions(schedule);
    plan.rule = rule;
    plan.bucket_bytes = bucket_bytes;
    return has_fixed_order(plan, schedule);
  };
  EXPECT_TRUE(is_fixed("1f1b", "bsp", 1024));
  EXPECT_TRUE(is_fixed("chimera", "bsp", 0));
  EXPECT_FALSE(is_fixed("chimera", "bsp", 1024));
  EXPECT_FALSE(is_fixed("1f1b", "easgd", 0));
  EXPECT_FALSE(is_fixed("pipedream", "bsp", 0));
}

// Stages are placed at random, and the microbatches advance in random turns.
TEST(TransferOrder, RandomSchedulesDoNotDeadlock) {
  constexpr int kNumRanks = 3;
  constexpr int kNumStages = 6;
  constexpr int kNumParts = 4;
  for (uint64_t seed = 0; seed < 300; ++seed) {
    testing::Draws draws(seed);
    std::vector<std::vector<int>> places;
    for (int stage = 0; stage < kNumStages; ++stage) {
      places.push_back({stage < kNumRanks ? stage : static_cast<int>(draws.below(kNumRanks))});
    }
    Schedule schedule =
        testing::flush_schedule(std::vector<std::string>(kNumRanks), places, kNumParts);
    std::vector<int> passes(kNumParts);
    while (std::ranges::min(passes) < 2 * kNumStages) {
      const int64_t part = draws.below(kNumParts);
      const int pass = passes[static_cast<std::size_t>(part)]++;
      if (const int stage = std::min(pass, 2 * kNumStages - 1 - pass); stage >= 0) {
        const auto rank = static_cast<std::size_t>(places[static_cast<std::size_t>(stage)][0]);
        schedule.period[rank].push_back(Action::of(
            pass < kNumStages ? ActionKind::kForward : ActionKind::kBackward, stage, part));
      }
    }
    EXPECT_TRUE(completes_when_blocking(ordered_segment(schedule, Shard::kNothing, seed % 2 == 0)))
        << "seed " << seed;
  }
}

}  // namespace
}  // namespace millrace
