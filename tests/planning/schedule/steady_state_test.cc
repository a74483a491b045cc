// A segment whose steady state is repeated must run exactly the actions of its full lowering.
#include "millrace/planning/schedule/steady_state.h"

#include <gtest/gtest.h>

#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/policy.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/schedule/split.h"
#include "millrace/planning/schedule/validate.h"
#include "tests/planning/schedule/steady_state_testing.h"
#include "tests/support/files_and_output.h"
#include "tests/support/needs_methods.h"

namespace millrace {
namespace {

using testing::expect_same_as_full;

TEST(SteadyState, EqualsFullLoweringForEveryBuiltinWithoutAFlush) {
  int num_checked = 0;
  for (const ScheduleEntry& entry : schedules()) {
    if (has_flush(*entry.builtin)) {
      continue;
    }
    for (const std::string& policy : entry.builtin->policies()) {
      for (const int ranks : {1, 2, 5}) {
        for (const int microbatches : {1, 2, 4}) {
          const ScheduleConfig config{.num_ranks = ranks,
                                      .num_microbatches = microbatches,
                                      .copies = ranks == 2 && !entry.builtin->deals ? 2 : 1};
          if (why_refused(entry, config)) {
            continue;
          }
          SCOPED_TRACE(::testing::Message()
                       << entry.name << " " << policy << " P=" << ranks << " M=" << microbatches);
          const Schedule schedule = make_schedule(entry.name, config, policy);
          expect_same_as_full(schedule, plan_of_positions(schedule), ranks == 1);
          ++num_checked;
        }
      }
    }
  }
  EXPECT_GE(num_checked, 50);
}

TEST(SteadyState, EqualsFullLoweringWithUnequalReplicas) {
  for (const std::vector<int>& replicas : {std::vector{3}, {3, 1}, {1, 2}, {2, 1, 1}, {1, 3, 2}}) {
    ScheduleConfig config{.num_ranks = 0, .replicas = replicas};
    config.num_ranks = config.ranks_from(0);
    for (const std::string& policy : find_schedule("pipedream").builtin->policies()) {
      for (const UpdateRule update : {UpdateRule::kRound, UpdateRule::kStep}) {
        if (find_policy(policy).updates_together && update == UpdateRule::kRound) {
          continue;
        }
        SCOPED_TRACE(::testing::PrintToString(replicas) + " " + policy + " " + to_string(update));
        const Schedule schedule = make_schedule("pipedream", config, policy);
        Plan plan = plan_of_positions(schedule);
        plan.update = update;
        ++plan.workers;  // idle
        expect_same_as_full(schedule, plan);
      }
    }
  }
}

TEST(SteadyState, EqualsFullLoweringWithTensorParallelism) {
  const Schedule schedule = make_schedule("pipedream", {.num_ranks = 3, .replicas = {2, 1}});
  expect_same_as_full(schedule, split_plan(plan_of_positions(schedule), 2));
}

TEST(SteadyState, EqualsFullLoweringForScheduleFiles) {
  MILLRACE_NEEDS_METHODS();
  const TemporaryFolder folder;
  int number = 0;
  const auto file_of = [&](const std::string& body) {
    return folder.write(std::to_string(++number) + ".sched",
                        "schedule \"own\" placement linear flush no\n" + body);
  };
  const std::string each = "forwards { repeat M { F(r) } } backwards { repeat M { B(r) } } ";
  const std::vector<std::pair<std::string, int>> files = {
      {"examples/schedules/pipedream.sched", 1},
      {file_of("policy stash latest vertical_sync " + each + "warm_up 3 * (P - 1 - r) + 2"), 1},
      {file_of("policy stash vertical_newest blend " + each + "warm_up 0"), 1},
      {file_of("policy double_buffer stash " + each + "warm_up P - 1 - r"), 3}};
  for (const auto& [file, microbatches] : files) {
    for (const std::string& policy : find_schedule(file).builtin->policies()) {
      SCOPED_TRACE(::testing::Message() << file << " " << policy);
      const Schedule schedule =
          make_schedule(file, {.num_ranks = 4, .num_microbatches = microbatches}, policy);
      validate(schedule);
      expect_same_as_full(schedule, plan_of_positions(schedule));
    }
  }
}

TEST(SteadyState, RepetitionMapsNumbersIntoThePeriodAndBeyondIt) {
  const Repetition repetition{.first = 4, .length = 3, .repeats = 2};
  std::vector<int64_t> listed;
  for (int64_t number = 3; number < 15; ++number) {
    listed.push_back(number - repetition.shift(number));
  }
  EXPECT_EQ(listed, (std::vector<int64_t>{3, 4, 5, 6, 4, 5, 6, 4, 5, 6, 7, 8}));
}

}  // namespace
}  // namespace millrace
