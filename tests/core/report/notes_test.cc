#include <gmock/gmock.h>

#include "millrace/core/report/internal/read_metrics.h"
#include "millrace/core/report/run_metrics.h"
#include "tests/support/files_and_output.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;

TEST(ReportNotes, AreRewordedAndCompareOnlyTheLastMeasurement) {
  const TemporaryFolder folder;
  const Callback log =
      write_metrics(folder.path("metrics"), [](const std::string& text) { return text + "!"; });
  log.on_note("two workers are enough");
  log.on_detail("stage 0 took +86% compared with the prediction");
  log.on_detail("the step took +30% against its prediction");
  log.on_step(StepEvent());
  log.on_detail("stage 0 took +66% compared with the prediction");
  RunReport report;
  internal::read_metrics(folder.path("metrics"), report);
  EXPECT_THAT(report.notes, ElementsAre("two workers are enough!", HasSubstr("+66%")));
}

}  // namespace
}  // namespace millrace
