#include "millrace/runtime/train/prepare/bucket_choice.h"

#include <gmock/gmock.h>

#include "tests/comm/joined/joined_testing.h"
#include "tests/planning/sim/sim_testing.h"

namespace millrace {
namespace {

constexpr int64_t kBucketTestMib = 1 << 20;

// One stage of eight layers with 4 MiB of weights each, and a replica in every process.
ResolvedRun replicated_job(int replicas, double bytes_per_s, double layer_s = 0.01) {
  ResolvedRun job;
  job.plan = testing::replicated(1, replicas, "1f1b", 1);
  job.plan.stages[0].layers.clear();
  for (int i = 0; i < 8; ++i) {
    LayerProfile layer;
    layer.name = "l" + std::to_string(i);
    layer.forward_s = layer.input_gradient_s = layer.weight_gradient_s = layer_s;
    layer.parameter_bytes = 4 * kBucketTestMib;
    job.profile.layers.push_back(layer);
    job.plan.stages[0].layers.push_back(layer.name);
  }
  make_chain(job.profile);
  job.cluster = testing::network(replicas, bytes_per_s, 1e-4);
  job.config.train.batch = replicas;
  job.predicted = simulate_plan(job.plan, job.profile, job.cluster, replicas);
  return job;
}

int64_t planned_bucket_bytes(ResolvedRun job, const World* world, bool is_given = false) {
  const double plain_s = job.predicted.step_s;
  internal::plan_buckets(job, world, is_given);
  EXPECT_EQ(job.predicted.step_s != plain_s, job.plan.bucket_bytes > 0);
  const Document stored = parse_json(to_json(to_value(job.plan), -1), "plan");
  EXPECT_EQ(plan_from(stored).bucket_bytes, job.plan.bucket_bytes);
  return job.plan.bucket_bytes;
}

TEST(BucketChoice, OverlapsBetweenProcessesWhereThatIsPredictedToBeFaster) {
  Worlds worlds = joined_worlds(2, 2, 60);
  const World* world = worlds[0].get();
  ResolvedRun slow = replicated_job(2, 125e6);
  ResolvedRun fast = replicated_job(2, 2e9);
  EXPECT_EQ(planned_bucket_bytes(slow, world), 4 * kBucketTestMib);  // a layer at a time
  EXPECT_EQ(planned_bucket_bytes(slow, nullptr), 0);
  EXPECT_GT(planned_bucket_bytes(fast, world), 0);
  slow.cores = fast.cores = {.ranks = {0, 1}, .num_cores = 2};
  EXPECT_GT(planned_bucket_bytes(slow, world), 0);
  EXPECT_EQ(planned_bucket_bytes(fast, world), 0) << "copying would only displace the backward";
  close_all(worlds);
}

TEST(BucketChoice, TheConfigurationGoesBeforeAGivenPlan) {
  ResolvedRun job = replicated_job(2, 125e6);
  job.plan.bucket_bytes = 3 * kBucketTestMib;
  EXPECT_EQ(planned_bucket_bytes(job, nullptr, true), 3 * kBucketTestMib);
  job.config.parallel.bucket_bytes = 0;
  EXPECT_EQ(planned_bucket_bytes(job, nullptr, true), 0);
  job.config.parallel.bucket_bytes = kBucketTestMib;
  EXPECT_EQ(planned_bucket_bytes(job, nullptr, true), kBucketTestMib);
  job.plan.rule = "local-sgd";
  EXPECT_EQ(planned_bucket_bytes(job, nullptr, true), 0);
}

TEST(BucketChoice, TimesDoNotChangeTheRoundingOfAFixedCollective) {
  Worlds worlds = joined_worlds(3, 3, 60);
  for (const double layer_s : {1e-6, 1e-2, 1e2}) {
    ResolvedRun job = replicated_job(3, 125e6, layer_s);
    job.config.parallel.collective = "ring";
    EXPECT_EQ(planned_bucket_bytes(job, worlds[0].get()), 6 * kBucketTestMib) << layer_s;
  }
  close_all(worlds);
}

}  // namespace
}  // namespace millrace
