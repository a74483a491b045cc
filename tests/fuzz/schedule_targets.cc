// Schedules as JSON: parsed and validated.
#include "millrace/base/document.h"
#include "millrace/base/text.h"
#include "millrace/core/schedule.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/schedule/validate.h"
#include "tests/fuzz/target.h"

namespace millrace::testing {
namespace {

void parse_schedule_json(const std::string& input) {
  const Schedule schedule = schedule_from(parse_json(input, "schedule.json"));
  MILLRACE_CHECK(schedule_from({"copy.json", to_value(schedule)}) == schedule);
  if (schedule.num_stages * schedule.period_microbatches <= kLargestFuzzedSchedule) {
    validate(schedule);
  }
}

std::vector<std::string> schedule_json_seeds() {
  return {to_json(to_value(make_schedule("zb-h1", {2, 3})), -1),
          to_json(to_value(make_schedule("chimera", {2, 2})), -1),
          to_json(to_value(make_schedule("pipedream", {3, 1})), -1)};
}

}  // namespace

std::vector<FuzzTarget> schedule_targets() {
  return {{"schedule_json", parse_schedule_json, schedule_json_seeds,
           split("SEND_F0>1 RECV_B0<1 REDUCE STEP @1 -1", ' ')}};
}

}  // namespace millrace::testing
