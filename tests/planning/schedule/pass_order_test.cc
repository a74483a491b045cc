#include "millrace/planning/schedule/pass_order.h"

#include <gtest/gtest.h>

namespace millrace {
namespace {

TEST(BackwardFollowsForward, OnlyIfEachForwardIsFollowedByItsWholeBackward) {
  for (const char* list : {"1F0 1B0 1F1 1B1 1STEP", "1RECV_F0<0 1F0 1RECV_F1<0 1B0 1F1 1B1",
                           "0F0 0F1 1F0 1B0 1F1 1B1 0B0 0B1"}) {
    EXPECT_TRUE(backward_follows_forward(parse_actions(list), 1)) << list;
  }
  for (const char* list :
       {"1F0 1F1 1B0 1B1", "1F0 1I0 1W0", "1F0-1 1B0-1", "1F0 0F1 1B0", "1F1 1B0", "1F0"}) {
    EXPECT_FALSE(backward_follows_forward(parse_actions(list), 1)) << list;
  }
}

}  // namespace
}  // namespace millrace
