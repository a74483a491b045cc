// Schedules in the schedule language: parsed, built and validated.
#include <iterator>

#include "millrace/base/text.h"
#include "millrace/methods/schedule_language/build.h"
#include "millrace/planning/schedule/validate.h"
#include "tests/fuzz/target.h"

namespace millrace::testing {
namespace {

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

}  // namespace

std::vector<FuzzTarget> schedule_language_targets() {
  return {{"schedule_language", parse_schedule_language, schedule_language_seeds,
           split("bidirectional looped interleave operation before after lag last and mod .. == != "
                 "<= >=",
                 ' ')}};
}

}  // namespace millrace::testing
