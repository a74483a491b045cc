#include "millrace/comm/transfers.h"

#include <gmock/gmock.h>

#include "millrace/comm/transport/message.h"

namespace millrace {
namespace {

// The workers' clocks are 100 s ahead and 50 s behind, and a short frame takes 1 s.
TEST(JoinArrivals, AlignsTheWorkersClocksWithTheScripts) {
  const std::vector<TraceTransfer> transfers =
      join_arrivals({{{120, 21, 8, 1}, {-29, 22, 8, 2}},
                     {{0, 101, 8, 0}, {2, 107, 500, 0, kInputMessage}},
                     {{1, -48, 8, 0}, {110, -37, 300, 1, kWeightMessage}},
                     {{110, 0, 300, 1, kWeightMessage}}});
  EXPECT_THAT(transfers, ::testing::ElementsAre(TraceTransfer{0, 1, "commands", 8, 0, 1},
                                                TraceTransfer{0, 2, "commands", 8, 1, 2},
                                                TraceTransfer{0, 1, "inputs", 500, 2, 7},
                                                TraceTransfer{1, 2, "weights", 300, 10, 13},
                                                TraceTransfer{1, 0, "replies", 8, 20, 21},
                                                TraceTransfer{2, 0, "replies", 8, 21, 22}));
}

}  // namespace
}  // namespace millrace
