#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/core/report/comparisons.h"
#include "millrace/core/report/internal/stage_rows.h"
#include "millrace/core/report/report.h"

namespace millrace {
namespace {

// What can differ, and what is then likely.
struct Cause {
  double StageTimes::*time;
  const char* what;
  const char* slower;
  const char* faster;
};

constexpr Cause kComputing = {
    &StageTimes::compute_s, "computing",
    "another program uses its cores, or the profile comes from a less loaded or different machine; "
    "measure the layers again with --fresh",
    "the machine was busier while the layers were profiled; measure them again with --fresh"};
constexpr Cause kCommunication = {
    &StageTimes::communicate_s, "communication",
    "links or memory are slower than the cluster says; measure them with `millrace doctor "
    "--measure`, or again with --fresh",
    "links are faster than the cluster says; measure them with `millrace doctor --measure`, or "
    "again with --fresh"};
constexpr Cause kUpdates = {
    &StageTimes::update_s, "updates",
    "the optimizer's memory accesses are slower in this run than during profiling; measure again "
    "with --fresh",
    "the optimizer was slower while it was profiled; measure again with --fresh"};

std::string warning(const std::vector<int>& stages, StageTimes predicted, StageTimes measured) {
  const bool waits_longer = measured.synchronise_s > predicted.synchronise_s;
  for (StageTimes* times : {&predicted, &measured}) {
    times->communicate_s += std::exchange(times->synchronise_s, 0);
  }
  const bool slower = internal::busy_s(measured) > internal::busy_s(predicted);
  const auto change = [&](const Cause& of) {
    const double more = measured.*(of.time) - predicted.*(of.time);
    return slower ? more : -more;
  };
  // First both together: what a rule reduces in its update is predicted as one and, over a network,
  // measured as the other.
  const Cause* most = &kComputing;
  if (change(kCommunication) + change(kUpdates) > change(kComputing)) {
    most = change(kUpdates) > change(kCommunication) ? &kUpdates : &kCommunication;
  }
  return fmt::format(
      "{} took {} {}, mostly in {} ({} against {} per step): {}{}", describe_stages(stages),
      internal::difference(internal::busy_s(predicted), internal::busy_s(measured)),
      kStageComparison, most->what, format_seconds(measured.*(most->time)),
      format_seconds(predicted.*(most->time)),
      slower && waits_longer && most == &kCommunication ? "a replica is late, or " : "",
      slower ? most->slower : most->faster);
}

// The largest busy time of any stage, and the step time.
struct Pace {
  double busiest_s = 0;
  double step_s = 0;
};

Pace pace_of(const Trace& trace, const std::vector<internal::StageRow>& rows,
             std::optional<StageTimes> internal::StageRow::*side) {
  Pace pace{.step_s = trace.step_s};
  for (const internal::StageRow& row : rows) {
    pace.busiest_s = std::max(pace.busiest_s, internal::busy_s((row.*side).value_or(StageTimes())));
  }
  return pace;
}

// A stage is on the critical path if it is the busiest in either trace, or if the step shows at
// least half of its deviation beyond what the busiest stage explains.
bool is_critical(double predicted_s, double measured_s, Pace predicted, Pace measured) {
  if (predicted_s >= predicted.busiest_s || measured_s >= measured.busiest_s) {
    return true;
  }
  const double unexplained_s =
      (measured.step_s - predicted.step_s) - (measured.busiest_s - predicted.busiest_s);
  return unexplained_s / (measured_s - predicted_s) >= 0.5;
}

}  // namespace

std::vector<std::string> stage_warnings(const Plan& plan, const Trace& predicted,
                                        const Trace& measured, double tolerance) {
  const std::vector<internal::StageRow> rows = internal::stage_rows(plan, &predicted, &measured);
  const Pace predicted_pace = pace_of(predicted, rows, &internal::StageRow::predicted);
  const Pace measured_pace = pace_of(measured, rows, &internal::StageRow::measured);
  std::vector<std::string> warnings;
  for (const internal::StageRow& row : rows) {
    if (!row.predicted || !row.measured) {
      continue;
    }
    const double expected_s = internal::busy_s(*row.predicted);
    const double found_s = internal::busy_s(*row.measured);
    if (expected_s > 0 && std::abs(found_s - expected_s) > tolerance * expected_s &&
        is_critical(expected_s, found_s, predicted_pace, measured_pace)) {
      warnings.push_back(warning(row.stages, *row.predicted, *row.measured));
    }
  }
  return warnings;
}

}  // namespace millrace
