#include "millrace/core/report/call_report.h"

#include <gmock/gmock.h>

#include "tests/core/report/traces.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;
using ::testing::Not;

TEST(CallReport, ARanksTimesAddUpToTheCall) {
  CallReport report{.title = "Net", .measured = test::two_ranks("measured", 4), .passes_s = 0.009};
  EXPECT_THAT(call_report_html(report), Not(HasSubstr("<th>host</th>")));
  report.measured.ranks[1].host = "b";
  const std::string page = call_report_html(report);
  for (const char* text :
       {"<dt>time per call</dt><dd>10.0 ms</dd>", "<dt>in the script</dt><dd>1.000 ms</dd>",
        "<td>b</td><th>1</th><td>1</td><td>4.000</td><td>0</td><td>0</td><td>6.000</td>",
        R"("host":"b")"}) {
    EXPECT_THAT(page, HasSubstr(text));
  }
  EXPECT_THAT(page, Not(HasSubstr("<h2>Loss")));
}

TEST(CallReport, KeepsTheUsersTextAsText) {
  const std::string text = "</script><img src=x>{{data}}";
  CallReport report{text, test::two_ranks("measured", 1), 0, {text}, text};
  report.measured.ranks[0].host = text;
  EXPECT_THAT(call_report_html(report), Not(HasSubstr("<img")));
}

TEST(CallReport, WithoutPassesHasOnlyTheExplanation) {
  const std::string page = call_report_html({.explanation = "in Python"});
  EXPECT_THAT(page, HasSubstr("<pre>in Python</pre>"));
  EXPECT_THAT(page, Not(HasSubstr("time per call")));
}

}  // namespace
}  // namespace millrace
