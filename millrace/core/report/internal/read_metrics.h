// What the report page shows of metrics.jsonl.
#pragma once

#include <string>

#include "millrace/core/report/report.h"

namespace millrace::internal {

// Sets the report's steps, evaluations, notes, recoveries and end. Memory does not grow with the
// number of steps. A torn last line is ignored; other damage is Error(kBadFile) with the line.
void read_metrics(const std::string& path, RunReport& report);

}  // namespace millrace::internal
