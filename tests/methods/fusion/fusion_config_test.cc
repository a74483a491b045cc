#include <gtest/gtest.h>

#include "tests/planning/config/config_testing.h"

namespace millrace {

extern const MethodConstraints layer_fusion_constraints;

namespace {

TEST(FusionTable, ItsKeysMatchTheParser) {
  for (const RunKey& key : keys_with_prefix("train.fusion.")) {
    expect_key_matches_parser(key, "[train.fusion]");
  }
}

TEST(FusionTable, EveryConstraintRejectsItsPairAndNeitherHalf) {
  const std::vector<ConflictCase> cases = {
      {{"train.fusion.layers=['..']"}, {"train.optimizer=muon"}, {}, "train.fusion.layers"}};
  expect_conflicts(layer_fusion_constraints.rows, cases);
}

}  // namespace
}  // namespace millrace
