// chimera and bitpipe: two pipelines in opposite directions. Slots of F = 1, B = 2.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <chrono>
#include <iostream>

#include "millrace/base/error.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/schedule/validate.h"
#include "tests/planning/schedule/slots.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

testing::Window in_slots(const Schedule& schedule, double f = 1, double b = 2) {
  return testing::window_of(testing::run_in_slots(schedule.period, f, b));
}

double idle_of_rank(const Schedule& schedule) {
  return in_slots(schedule).idle / schedule.num_ranks;
}

// Microbatches 0 and 1 go down, 2 and 3 up; ranks 2 and 3 mirror 1 and 0.
TEST(Chimera, OrderOfFourRanks) {
  const Schedule schedule = make_schedule("chimera", {4, 4});
  EXPECT_EQ(schedule.stage_ranks, (std::vector<std::vector<int>>{{0, 3}, {1, 2}, {2, 1}, {3, 0}}));
  EXPECT_EQ(to_string(schedule.period[0]), "0F0 0F1 3F2 3B2 3F3 3B3 0B0 0B1");
  EXPECT_EQ(to_string(schedule.period[1]), "1F0 2F2 1F1 2F3 2B2 1B0 2B3 1B1");
  EXPECT_EQ(to_string(schedule.period[2]), "1F2 2F0 1F3 2F1 2B0 1B2 2B1 1B3");
  EXPECT_EQ(to_string(schedule.period[3]), "0F2 0F3 3F0 3B0 3F1 3B1 0B2 0B3");
}

TEST(Chimera, IdleShareIsThePapers) {
  for (int p = 2; p <= 16; p += 2) {
    const Schedule schedule = make_schedule("chimera", {p, p});
    const testing::Window window = in_slots(schedule);
    EXPECT_DOUBLE_EQ(window.idle / (p * window.slots), (p - 2.0) / (1.5 * p + p - 2));
    const testing::Window equal = in_slots(schedule, 1, 1);
    EXPECT_DOUBLE_EQ(equal.idle / (p * equal.slots), (p - 2.0) / (2.0 * p + p - 2));
  }
}

// By list scheduling it holds for every even number of microbatches.
TEST(Chimera, MoreMicrobatchesKeepTheIdleTime) {
  for (int p = 2; p <= 14; p += 2) {
    for (int m = p; m <= 96; m += 2) {
      const ScheduleConfig config{.num_ranks = p, .num_microbatches = m, .chunks = 1};
      const Schedule schedule = make_schedule("chimera", config);
      EXPECT_EQ(idle_of_rank(schedule), 2 * (p - 2)) << "P=" << p << " M=" << m;
      EXPECT_EQ(find_schedule("chimera").builtin->formula(config, 1, 2)->idle_slots,
                2.0 * p * (p - 2));
      for (const ActionList& list : schedule.period) {
        EXPECT_LE(testing::peak_stash(list), p);
      }
    }
  }
  // Beyond that no formula is declared: here one slot is lost.
  EXPECT_EQ(idle_of_rank(make_schedule("chimera", {16, 24})), 29);
  EXPECT_FALSE(find_schedule("chimera").builtin->formula({16, 24}, 1, 2));
}

TEST(Chimera, OddSizesAreRefusedWithTheWayOut) {
  const auto reason = [](int ranks, int microbatches) {
    try {
      make_schedule("chimera", {ranks, microbatches});
    } catch (const Error& error) {
      EXPECT_EQ(error.code(), ErrorCode::kUnsupported);
      return error.message();
    }
    return std::string("offered");
  };
  EXPECT_THAT(reason(3, 4), HasSubstr("even number of ranks, found 3"));
  EXPECT_THAT(reason(4, 5), HasSubstr("microbatches = 5"));
  EXPECT_THAT(reason(4, 2), HasSubstr("even number of at least 4"));
  EXPECT_EQ(reason(4, 6), "offered");
}

TEST(Bitpipe, UnitOfEvenRanksHasThePapersShare) {
  for (int p = 2; p <= 16; p += 2) {
    const Schedule schedule = make_schedule("bitpipe", {p, p});
    EXPECT_EQ(schedule.period, make_schedule("bitpipe-published", {p, p}).period);
    const testing::Window window = in_slots(schedule);
    EXPECT_DOUBLE_EQ(window.idle / (p * window.slots), (p - 2.0) / (3.0 * p + p - 2));
  }
  const testing::Window four = in_slots(make_schedule("bitpipe", {4, 4}));
  EXPECT_EQ(four.idle / 4, 4);
  EXPECT_EQ(four.slots, 28);
  const testing::Window eight = in_slots(make_schedule("bitpipe", {8, 8}));
  EXPECT_EQ(eight.idle / 8, 12);
  EXPECT_EQ(eight.slots, 60);
}

TEST(Bitpipe, OrderOfFourRanks) {
  const Schedule schedule = make_schedule("bitpipe", {4, 4});
  EXPECT_EQ(schedule.stage_ranks,
            (std::vector<std::vector<int>>{
                {0, 3}, {1, 2}, {2, 1}, {3, 0}, {3, 0}, {2, 1}, {1, 2}, {0, 3}}));
  EXPECT_EQ(to_string(schedule.period[0]),
            "0F0 0F1 3F2 4F2 3F3 4F3 7F0 7B0 7F1 7B1 4B2 3B2 4B3 3B3 0B0 0B1");
  EXPECT_EQ(to_string(schedule.period[1]),
            "1F0 2F2 1F1 2F3 5F2 6F0 5F3 6F1 6B0 5B2 6B1 5B3 2B2 1B0 2B3 1B1");
}

// Idle and window of a rank for more microbatches: the published order beyond the formula, the
// list-scheduled one at or below it.
TEST(Bitpipe, MoreMicrobatches) {
  struct Row {
    int p, m;
    double published, found;
  };
  for (const Row& row : {Row{4, 8, 6, 3}, Row{4, 16, 10, 4}, Row{6, 12, 12, 6}, Row{8, 16, 18, 11},
                         Row{8, 32, 30, 12}}) {
    const Schedule published = make_schedule("bitpipe-published", {row.p, row.m});
    EXPECT_EQ(idle_of_rank(published), row.published) << row.p << " " << row.m;
    EXPECT_EQ(in_slots(published).slots, 6 * row.m + row.published);
    EXPECT_EQ(idle_of_rank(make_schedule("bitpipe", {row.p, row.m})), row.found)
        << row.p << " " << row.m;
  }
}

TEST(Bitpipe, NeverIdlesLongerThanDeclaredNorThanThePublishedOrder) {
  for (int p = 2; p <= 16; p += 2) {
    for (int units = 2; units <= (p <= 8 ? 16 : 6); ++units) {
      const ScheduleConfig config{.num_ranks = p, .num_microbatches = units * p};
      const Schedule schedule = make_schedule("bitpipe", config);
      const double idle = idle_of_rank(schedule);
      EXPECT_LE(idle, (p - 2) * (units + 1));
      EXPECT_LE(idle, p <= 8 ? 2 * (p - 2) : (p - 2) * (units + 1));
      EXPECT_LE(idle * p, find_schedule("bitpipe").builtin->formula(config, 1, 2)->idle_slots);
      EXPECT_TRUE(find_faults(schedule.period, schedule.stage_ranks, units * p).empty());
      for (const ActionList& list : schedule.period) {
        EXPECT_LE(testing::peak_stash(list), 2 * p + 2);
      }
      const Schedule published = make_schedule("bitpipe-published", config);
      EXPECT_EQ(idle_of_rank(published), (p - 2) * (units + 1));
      for (int r = 0; r < p; ++r) {
        EXPECT_EQ(testing::peak_stash(published.period[static_cast<std::size_t>(r)]),
                  3 * p / 2 + 1 + std::min(r, p - 1 - r));
      }
    }
  }
}

// A witness that the formula can be met with the published order's stash of 2P: four ranks, eight
// microbatches, found by search. Ranks 2 and 3 mirror 1 and 0.
TEST(Bitpipe, TheFormulaCostsNoMemory) {
  const std::string down0 =
      "0F0 0F1 0F2 3F4 4F4 3F5 4F5 7F0 7B0 7F1 7B1 4B4 3B4 4B5 3B5 0B0 0F3 3F6 4F6 3F7 4F7 7F2 7B2 "
      "0B1 7F3 7B3 4B6 3B6 4B7 3B7 0B2 0B3";
  const std::string down1 =
      "1F0 2F4 1F1 2F5 5F4 6F0 5F5 6F1 6B0 5B4 6B1 5B5 2B4 1B0 2B5 1F2 2F6 1F3 2F7 5F6 6F2 5F7 1B1 "
      "6F3 6B2 5B6 6B3 5B7 2B6 1B2 2B7 1B3";
  ActionLists lists = {parse_actions(down0), parse_actions(down1), parse_actions(down1),
                       parse_actions(down0)};
  for (std::size_t rank = 2; rank < 4; ++rank) {
    for (Action& action : lists[rank]) {
      action.first = action.last = (action.first + 4) % 8;
    }
  }
  EXPECT_TRUE(find_faults(lists, make_schedule("bitpipe", {4, 8}).stage_ranks, 8).empty());
  const testing::Window window = testing::window_of(testing::run_in_slots(lists, 1, 2));
  EXPECT_EQ(window.slots, 52);
  EXPECT_EQ(window.idle, 4 * 4);
  for (const ActionList& list : lists) {
    EXPECT_LE(testing::peak_stash(list), 8);
  }
}

TEST(Bitpipe, OddSizesAreRefusedWithTheWayOut) {
  for (const char* name : {"bitpipe", "bitpipe-published"}) {
    for (const auto& [ranks, microbatches, text] :
         {std::tuple{3, 6, "even number of ranks, found 3"}, {4, 6, "a multiple of 4"}}) {
      try {
        make_schedule(name, {ranks, microbatches});
        FAIL() << name;
      } catch (const Error& error) {
        EXPECT_EQ(error.code(), ErrorCode::kUnsupported);
        EXPECT_THAT(error.message(), HasSubstr(text));
      }
    }
  }
}

TEST(Bitpipe, SixtyFourRanksAreListedInWellBelowASecond) {
  const auto start = std::chrono::steady_clock::now();
  const Schedule schedule = make_schedule("bitpipe", {64, 512});
  const std::chrono::duration<double> took = std::chrono::steady_clock::now() - start;
  std::cout << took.count() << " s\n";
  EXPECT_EQ(schedule.num_stages, 128);
  EXPECT_LT(took.count(), 10);  // as it may run under a sanitizer
}

}  // namespace
}  // namespace millrace
