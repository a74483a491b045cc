#include "millrace/planning/config/features.h"

#include <gmock/gmock.h>

#include "tests/planning/config/config_testing.h"

namespace millrace {
namespace {

TEST(Features, EveryConstraintRejectsItsPairAndNeitherHalf) {
  const std::string clip = "train.clip_norm=1";
  const std::string no_flush = "parallel.schedule=pipedream";
  const std::string shard = "parallel.shard=zero-1";
  const std::string on_demand = "parallel.deal=on-demand";
  const std::string balanced = "parallel.assignment=balanced";
  const std::string replan = "parallel.replan=once";
  const std::vector<ConflictCase> cases = {
      {{clip}, {no_flush}, {.stages = 2}, "train.clip_norm"},
      {{clip}, {"parallel.rule=easgd"}, {.stages = 2, .replicas = 2}, "train.clip_norm"},
      {{"train.on_nonfinite=skip"}, {no_flush}, {.stages = 2}, "train.on_nonfinite"},
      {{"train.on_nonfinite=skip"}, {"parallel.rule=asgd"}, {.replicas = 2}, "train.on_nonfinite"},
      {{"train.precision=bf16"}, {"train.dtype=float64"}, {}, "train.precision"},
      {{"train.precision=fp16"}, {no_flush}, {}, "train.precision"},
      {{"train.precision=fp16"}, {"parallel.rule=asgd"}, {.replicas = 2}, "train.precision"},
      {{"train.batch_norm=deferred"}, {no_flush}, {}, "train.batch_norm"},
      {{shard}, {no_flush}, {}, "parallel.shard"},
      {{shard}, {"parallel.rule=easgd"}, {}, "parallel.shard"},
      {{shard}, {on_demand}, {}, "parallel.deal"},
      {{"parallel.shard=zero-3"}, {}, {.wrapped_layer = "out"}, "parallel.shard"},
      {{on_demand}, {}, {.tensor_parallel = 2}, "parallel.deal"},
      {{"emulate.time_scale=2"}, {}, {.tensor_parallel = 2}, "parallel.split"},
      {{"parallel.rule=asgd"}, {}, {.replicas = 2, .tensor_parallel = 2}, "parallel.rule"},
      {{on_demand}, {"parallel.rule=pipe-sgd"}, {.replicas = 2}, "parallel.deal"},
      {{balanced}, {no_flush}, {}, "parallel.assignment"},
      {{balanced}, {"parallel.rule=easgd"}, {}, "parallel.assignment"},
      {{balanced}, {on_demand}, {}, "parallel.assignment"},
      {{balanced}, {"emulate.time_scale=2"}, {}, "parallel.assignment"},
      {{"parallel.recompute=stage"},
       {no_flush, "parallel.policy=latest"},
       {},
       "parallel.recompute"},
      {{no_flush, "parallel.policy=aggregate"},
       {"parallel.rule=asgd"},
       {.replicas = 2},
       "parallel.policy"},
      {{replan}, {"parallel.plan=plan.json"}, {}, "parallel.replan"},
      {{replan}, {on_demand}, {}, "parallel.replan"},
      {{"parallel.link_delay_s=0.001"},
       {"parallel.collective=native"},
       {},
       "parallel.link_delay_s"},
      {{"parallel.codec=fp16"},
       {"train.dtype=float64"},
       {.several_processes = true},
       "parallel.codec"},
      {{"parallel.boundary_codec=fp16"}, {"train.dtype=float64"}, {}, "parallel.boundary_codec"},
      {{"parallel.boundary_codec=fp16"}, {"train.precision=bf16"}, {}, "parallel.boundary_codec"},
      {{"parallel.rule=gradient-flow", "rule.density=0.1"},
       {"train.optimizer=adam"},
       {},
       "train.optimizer"},
      {{"train.optimizer=muon"}, {shard}, {}, "parallel.shard"},
      {{"train.optimizer=muon"}, {}, {.tensor_parallel = 2}, "parallel.split"},
      {{"parallel.split=sequence", on_demand}, {}, {.tensor_parallel = 2}, "parallel.deal"},
      {{"parallel.split=sequence", "emulate.time_scale=2"},
       {},
       {.tensor_parallel = 2},
       "parallel.split"},
      {{"parallel.split=sequence", "parallel.rule=asgd"},
       {},
       {.replicas = 2, .tensor_parallel = 2},
       "parallel.rule"},
      {{"parallel.rule=easgd"},
       {},
       {.stages = 2, .replicas = 2, .tie_across_stages = "embedding"},
       "parallel.rule"},
      {{"parallel.microbatches=2"}, {}, {.whole_batch = "mean"}, "parallel.microbatches"},
      {{"parallel.recompute=layer"}, {}, {.whole_batch = "mean"}, "parallel.recompute"},
  };
  expect_conflicts(shared_constraints(), cases);
}

TEST(Features, LocalClippingNeedsDifferingReplicasOnOneRankEach) {
  const auto rejects = [](const std::string& rule, const RunLayout& layout) {
    const RunConfig config = config_of_settings({"train.clip_norm=1", "parallel.rule=" + rule});
    return find_conflict(run_features(config, layout)).has_value();
  };
  EXPECT_FALSE(rejects("decentralized", {.replicas = 2}));
  EXPECT_TRUE(rejects("decentralized", {.replicas = 2, .tensor_parallel = 2}));
  EXPECT_TRUE(rejects("bsp-average", {.replicas = 2}));
}

}  // namespace
}  // namespace millrace
