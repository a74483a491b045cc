// The page for a model that a script calls, as with millrace.parallelize. A pure function.
#pragma once

#include <string>
#include <vector>

#include "millrace/core/trace.h"

namespace millrace {

struct CallReport {
  std::string title{};
  // A step is the time from one call to the next, and step_s is its mean. The events may be those
  // of the last steps only. Without steps, nothing has run on the workers.
  Trace measured{};
  double passes_s = 0;  // the part of step_s in which the script waits for the passes
  std::vector<std::string> notes{};
  std::string explanation{};  // the plan, and what ran in Python
  std::string conclusion{};   // what limits the step; may be empty
};

// One HTML file that loads nothing, as report_html(): the timeline by host, each rank's times, the
// explanation and the conclusion.
std::string call_report_html(const CallReport& report);

}  // namespace millrace
