#include <gtest/gtest.h>

#include "tests/planning/config/config_testing.h"

namespace millrace {

extern const MethodConstraints out_of_core_constraints;

namespace {

TEST(OutOfCoreRun, ItsKeysMatchTheParser) {
  for (const RunKey& key : keys_with_prefix("train.out_of_core.")) {
    expect_key_matches_parser(key, "[train.out_of_core]");
  }
}

TEST(OutOfCoreRun, EveryConstraintRejectsItsPairAndNeitherHalf) {
  const std::vector<ConflictCase> cases = {
      {{"train.out_of_core={}"}, {"train.dtype=float64"}, {}, "train.out_of_core"},
      {{"train.out_of_core={}"}, {"train.precision=bf16"}, {}, "train.out_of_core"},
      {{"train.out_of_core={}"}, {"train.device=cuda"}, {}, "train.out_of_core"},
      {{"train.out_of_core={}"}, {"train.kernels=libtorch"}, {}, "train.out_of_core"},
  };
  expect_conflicts(out_of_core_constraints.rows, cases);
}

}  // namespace
}  // namespace millrace
