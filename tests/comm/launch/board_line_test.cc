#include "millrace/comm/launch/board_line.h"

#include <gtest/gtest.h>

namespace millrace {
namespace {

TEST(BoardLine, CarriesARowFromOneBoardToAnother) {
  JobBoard there = JobBoard::create(3);
  JobBoard here = JobBoard::create(3);
  ASSERT_TRUE(take_board_line(board_line(there, 2), here, 2));
  EXPECT_FALSE(here.ranks(2) || here.step(2) || here.failure(2));

  there.set_phase(2, JobPhase::kTraining);
  there.set_ranks(2, 4, 5);
  there.set_stages(2, "stage 1 of 2");
  there.set_step(2, 120);
  there.set_failure(2, Error(ErrorCode::kOutOfMemory, "two\n\"lines\"").at_rank(5));
  const std::string line = board_line(there, 2);
  EXPECT_EQ(line.find('\n'), std::string::npos);
  ASSERT_TRUE(take_board_line(line, here, 2));
  EXPECT_EQ(here.phase(2), JobPhase::kTraining);
  EXPECT_EQ(here.ranks(2), std::pair(4, 5));
  EXPECT_EQ(here.stages(2), "stage 1 of 2");
  EXPECT_EQ(here.step(2), 120);
  EXPECT_STREQ(here.failure(2).value().error.what(), there.failure(2)->error.what());
}

TEST(BoardLine, OtherLinesAreLeftToBeShown) {
  JobBoard board = JobBoard::create(1);
  const std::string line = board_line(board, 0);
  EXPECT_FALSE(take_board_line("step 3", board, 0));
  EXPECT_FALSE(take_board_line(line.substr(0, line.size() - 1), board, 0));
}

}  // namespace
}  // namespace millrace
