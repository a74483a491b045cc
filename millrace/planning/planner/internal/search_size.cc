#include "millrace/planning/planner/internal/search_size.h"

#include <fmt/format.h>

#include "millrace/base/error.h"
#include "millrace/base/text.h"

namespace millrace::internal {

void check_search_size(double steps, int workers) {
  constexpr double kMaxSearchSteps = 1e10;
  if (workers > kAlwaysSearchedWorkers && steps > kMaxSearchSteps) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("planning for {} workers would take about {:.1e} search steps, but the "
                            "limit is {:.0e}; use fewer workers or another planner",
                            format_count(workers), steps, kMaxSearchSteps))
        .at_key("workers");
  }
}

bool is_search_too_large(const Error& error) { return error.key() == "workers"; }

double link_lookup_steps(const Cluster& cluster, int workers) {
  constexpr double kStepsPerLookup = 16;
  return (kStepsPerLookup + static_cast<double>(cluster.links.size())) * workers * workers / 2;
}

}  // namespace millrace::internal
