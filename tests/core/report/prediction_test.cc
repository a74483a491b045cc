// prediction.json is bounded like a measured trace, so that the report can always read it.
#include <gtest/gtest.h>

#include "millrace/base/document.h"
#include "millrace/core/report/run_folder.h"
#include "tests/support/files_and_output.h"

namespace millrace {
namespace {

// Two ranks that take turns: event i starts at second i.
Trace prediction_with_events(std::size_t count) {
  const Action forward = parse_action("0F0");
  Trace trace;
  trace.source = "simulated";
  trace.ranks.resize(2);
  trace.ranks[1].rank = 1;
  for (std::size_t i = 0; i < count; ++i) {
    const auto start_s = static_cast<double>(i);
    trace.ranks[i % 2].events.push_back(
        {.action = forward, .start_s = start_s, .end_s = start_s + 1});
    trace.ranks[i % 2].compute_s += 1;
  }
  return trace;
}

Trace stored_prediction(const Trace& predicted) {
  const TemporaryFolder folder;
  write_prediction(folder.path(), predicted);
  return trace_from(read_document(folder.path() + "/" + kPredictionFile));
}

TEST(PredictionFile, HoldsASmallTraceWhole) {
  EXPECT_EQ(stored_prediction(prediction_with_events(10)), prediction_with_events(10));
}

TEST(PredictionFile, HoldsTheEarliestEventsOfALargeTraceAndAllTotals) {
  Trace expected = prediction_with_events(kMaxTraceEvents);
  expected.complete = false;
  expected.ranks[0].compute_s += 2;
  expected.ranks[1].compute_s += 1;
  EXPECT_TRUE(stored_prediction(prediction_with_events(kMaxTraceEvents + 3)) == expected);
}

}  // namespace
}  // namespace millrace
