// The records of the tuning cache.
#include <cmath>

#include "millrace/methods/tune/features.h"
#include "millrace/methods/tune/record.h"
#include "tests/fuzz/round_trip.h"
#include "tests/fuzz/target.h"

namespace millrace::testing {
namespace {

void parse_tuning_record(const std::string& input) {
  const tune::TuningRecord record = tune::tuning_record_from(parse_json(input, "tuning.json"));
  check_round_trip(record, tune::tuning_record_from);
  const tune::RegisterFile registers = tune::register_file(kernels::InstructionSet::kAvx2);
  for (const float feature : tune::schedule_features(record.task, record.best.knobs, registers)) {
    MILLRACE_CHECK(std::isfinite(feature));
  }
}

std::vector<std::string> tuning_record_seeds() {
  std::vector<std::string> seeds;
  for (const KernelTask& task :
       {KernelTask{TunedOperator::kMatmul, {8, 16, 32}},
        KernelTask{TunedOperator::kConvForward, {2, 3, 4, 8, 3, 1, 1, 1, 8, 3, 1, 1, 1, 1}}}) {
    const tune::Trial trial{tune::default_knobs(task), 0.5};
    seeds.push_back(to_json(to_value(tune::TuningRecord{task, {trial}, trial, 1, 1, true}), -1));
  }
  return seeds;
}

}  // namespace

std::vector<FuzzTarget> tuning_targets() {
  return {{"tuning_record", parse_tuning_record, tuning_record_seeds}};
}

}  // namespace millrace::testing
