// Schedules in the schedule language and as JSON: parsed, built and validated.
#include <cstdint>
#include <iterator>

#include "millrace/base/document.h"
#include "millrace/base/text.h"
#include "millrace/core/schedule.h"
#include "millrace/planning/schedule/language/build.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/schedule/validate.h"
#include "tests/fuzz/target.h"

namespace millrace::testing {
namespace {

// Stages x microbatches. Larger schedules are valid and run the same code, only more slowly.
constexpr int64_t kLargestFuzzedSchedule = 2000;

void parse_schedule_language(const std::string& input) {
  const language::Program program = language::parse(input, "fuzz.sched");
  for (ScheduleConfig config : {ScheduleConfig{2, 1}, ScheduleConfig{4, 4}, ScheduleConfig{2, 6}}) {
    config.num_ranks = program.ranks != 0 ? program.ranks : config.num_ranks;
    config.num_microbatches =
        program.microbatches != 0 ? program.microbatches : config.num_microbatches;
    if (language::refused(program, config)) {
      continue;
    }
    const auto routes = language::placement_of(program, config);
    if (std::ssize(routes.front()) * config.num_microbatches <= kLargestFuzzedSchedule) {
      validate(language::build(program, config));
    }
  }
}

std::vector<std::string> schedule_language_seeds() {
  std::vector<std::string> seeds = files_below("examples/schedules", ".sched");
  seeds.emplace_back(R"(schedule "written" "every action is listed" ranks 2 microbatches 2
    placement explicit { 0 1 } recompute stage
    actions { rank 0 "0F0 0F1 0I0 0I1 0W0-1" rank 1 "1F0 1B0 1F1 1B1" })");
  seeds.emplace_back(R"(schedule "loops" placement explicit { for s in 0..P { s } }
    order { for m in 0..M { F(r, m) } for m in 0..M { if not (m > 9) { B(r, m) } else { } } }
    split weights together in_flight if M >= 1 or 0 then max(M, -1) else 1)");
  seeds.emplace_back(R"(schedule "scored" placement v split
    list { times 1:1:1 score F = s score I = 9 - i score W = 0 })");
  return seeds;
}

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
  return {{"schedule_language", parse_schedule_language, schedule_language_seeds,
           split("bidirectional looped interleave operation before after lag last and mod .. == != "
                 "<= >=",
                 ' ')},
          {"schedule_json", parse_schedule_json, schedule_json_seeds,
           split("SEND_F0>1 RECV_B0<1 REDUCE STEP @1 -1", ' ')}};
}

}  // namespace millrace::testing
