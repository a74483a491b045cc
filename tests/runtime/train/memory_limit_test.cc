// Runs are planned for the memory that their ranks have.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>

#include "millrace/base/host_memory.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/train/prepare.h"
#include "millrace/runtime/train/state/identity.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

RunConfig wide_mlp(const std::string& parallel) {
  return checked_document(
      parse_toml("[model]\nname = 'mlp'\ndepth = 6\nwidth = 64\n"
                 "[data]\nname = 'synthetic'\nsamples = 32\nheight = 8\nwidth = 8\n"
                 "[train]\nbatch = 8\noptimizer = 'adam'\n"
                 "[parallel]\nworkers = 2\ncluster = 'tests/processes/cluster.toml'\n" +
                     parallel,
                 "run.toml"),
      WorkloadSource::kConfig);
}

// With one profile for all, so that plans do not vary with the times.
ResolvedRun prepared(const RunConfig& config, std::optional<Plan> plan = {}) {
  static const Profile profile = prepare(wide_mlp("plan = 'one'"), {.profile_s = 0.01}).profile;
  return prepare(config, {.plan = std::move(plan), .profile = profile});
}

int64_t peak_bytes(const ResolvedRun& run) {
  return std::ranges::max(run.plan.memory, {}, &MemoryUse::total).total();
}

std::string limit(int64_t bytes) { return "\nmemory_bytes = " + std::to_string(bytes); }

TEST(MemoryLimit, TheLeastThatAnErrorNamesIsEnoughAndOneByteLessIsNot) {
  for (const std::string plan : {"", "plan = 'auto'", "plan = 'data-parallel'"}) {
    const std::string text = caught([&] { prepared(wide_mlp(plan + limit(1000))); }).message();
    const std::string key = "memory_bytes = ";
    ASSERT_THAT(text, HasSubstr(key));
    const int64_t least = std::stoll(text.substr(text.find(key) + key.size()));
    EXPECT_EQ(peak_bytes(prepared(wide_mlp(plan + limit(least)))), least) << plan;
    EXPECT_THAT(caught([&] { prepared(wide_mlp(plan + limit(least - 1))); }).message(),
                HasSubstr(key + std::to_string(least)));
  }
}

TEST(MemoryLimit, OnlyOpenKeysChange) {
  const std::string plan = "plan = 'data-parallel'";
  const ResolvedRun roomy = prepared(wide_mlp(plan));
  EXPECT_EQ(roomy.plan.shard, Shard::kNothing);
  const std::string tight = plan + limit(peak_bytes(roomy) * 9 / 10);
  const ResolvedRun run = prepared(checked_config(wide_mlp(tight), WorkloadSource::kConfig));
  EXPECT_NE(run.plan.shard, Shard::kNothing);
  EXPECT_EQ(run.config.parallel.shard, run.plan.shard);
  EXPECT_EQ(run.plan.stages, roomy.plan.stages);
  EXPECT_THAT(describe(run), HasSubstr("to fit in memory"));
  EXPECT_THAT(caught([&] { prepared(wide_mlp(tight + "\nshard = 'none'")); }).message(),
              HasSubstr("other settings fit"));

  RunConfig changed = wide_mlp(tight);
  changed.parallel.microbatches = 2;
  EXPECT_EQ(prepared(checked_config(changed, WorkloadSource::kConfig)).plan.microbatches, 2);
}

TEST(MemoryLimit, AStoredPlanIsCheckedAgain) {
  const ResolvedRun first = prepared(wide_mlp("plan = 'data-parallel'"));
  const int64_t bytes = peak_bytes(first) * 4 / 5;
  EXPECT_LE(peak_bytes(prepared(wide_mlp(limit(bytes)), first.plan)), bytes);
  EXPECT_THAT(caught([&] { prepared(wide_mlp(limit(1000)), first.plan); }).message(),
              HasSubstr("fits in memory"));
}

TEST(MemoryLimit, ThePredictionCountsATiedWeightOncePerStage) {
  const auto predicted_weight_bytes = [](const std::string& layout) {
    const ResolvedRun run = prepare(
        checked_document(parse_toml("[model]\nname = 'gpt'\nlayers = 1\nwidth = 16\nheads = 2\n"
                                    "tied = true\n[data]\nname = 'text'\npath = 'LICENSE'\n"
                                    "length = 4\n[train]\nbatch = 2\n[parallel]\n"
                                    "cluster = 'tests/processes/cluster.toml'\n" +
                                        layout,
                                    "run.toml"),
                         WorkloadSource::kConfig),
        {.profile_s = 0.01});
    int64_t bytes = 0;
    for (const MemoryUse& rank : run.plan.memory) {
      bytes += rank.weight_bytes;
    }
    return bytes - 4 * run.model().num_parameters();
  };
  EXPECT_EQ(predicted_weight_bytes("workers = 1"), 0);
  EXPECT_EQ(predicted_weight_bytes("workers = 2\nstages = 2"), 4 * 256 * 16) << "one embedding";
}

TEST(MemoryLimit, RanksShareTheHostsMemory) {
  RunConfig config = wide_mlp("");
  config.parallel.cluster = "auto";
  const double bytes = prepared(config).cluster.memory_bytes;
  EXPECT_LT(bytes, host_memory_bytes() / 2);
  EXPECT_GT(bytes, host_memory_bytes() / 2 - 1e9);  // more than this test holds
}

TEST(MemoryLimit, ThreadsShareOneOptimizerStateUnlessTheyUseBuckets) {
  const auto first_rank = [](const std::string& keys) {
    RunConfig config = wide_mlp("plan = 'data-parallel'\n" + keys);
    config.parallel.cluster = "auto";
    return prepared(config).plan.memory.front();
  };
  const MemoryUse shared = first_rank("");
  EXPECT_EQ(shared.optimizer_bytes, shared.gradient_bytes) << "half of Adam's two buffers";
  EXPECT_EQ(first_rank("bucket_bytes = 65536").optimizer_bytes, 2 * shared.gradient_bytes);
}

// Checkpoints of earlier versions state these keys.
TEST(MemoryLimit, OpenKeysHaveTheIdentityOfTheirDefaults) {
  const RunConfig open = wide_mlp("");
  const Workload workload = load_workload(open);
  EXPECT_EQ(run_identity(open, workload).values,
            run_identity(wide_mlp("microbatches = 1\nshard = 'none'\nrecompute = 'none'"), workload)
                .values);
}

}  // namespace
}  // namespace millrace
