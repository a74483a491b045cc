// The choice of workers and threads, and training on several threads.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "millrace/planning/config/load.h"
#include "millrace/runtime/train/prepare/core_choice.h"
#include "millrace/runtime/train/prepare/core_sharing.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;

// A step of the first has 1.3e9 operations.
const char kBusyMlp[] = "name = 'mlp'\ndepth = 3\nwidth = 600\n";
const char kIdleMlp[] = "name = 'mlp'\ndepth = 3\nwidth = 8\n";

RunConfig cores_config(const std::string& model, const std::string& rest) {
  return checked_document(
      parse_toml("[model]\n" + model + "[data]\nname = 'synthetic'\nsamples = 256\n" + rest,
                 "run.toml"),
      WorkloadSource::kConfig);
}

ResolvedRun cores_draft(const std::string& model, const std::string& rest) {
  ResolvedRun run;
  run.config = cores_config(model, "[train]\nbatch = 256\n" + rest);
  run.workload = std::make_shared<Workload>(load_workload(run.config));
  return run;
}

// Workers and threads of each choice.
std::vector<std::pair<int, int>> core_divisions(const std::string& model, const std::string& rest,
                                                const PrepareOptions& options = {}) {
  std::vector<std::pair<int, int>> divisions;
  for (const ResolvedRun& run : internal::core_choices(cores_draft(model, rest), options)) {
    divisions.emplace_back(run.config.parallel.workers, run.threads);
  }
  return divisions;
}

TEST(Cores, AtMostThreeNumbersOfWorkersAreTried) {
  EXPECT_THAT(internal::worker_counts(1, 8), ElementsAre(1));
  EXPECT_THAT(internal::worker_counts(7, 7), ElementsAre(7, 1));
  EXPECT_THAT(internal::worker_counts(16, 64), ElementsAre(16, 4, 1));
}

TEST(Cores, OnlyALargeFloat32StepGetsThreadsUnasked) {
  const int cores = internal::cores_per_rank(nullptr, 1);
  EXPECT_THAT(core_divisions(kIdleMlp, ""), ElementsAre(std::pair(1, 1)));
  EXPECT_THAT(core_divisions(kBusyMlp, "dtype = 'float64'"), ElementsAre(std::pair(1, 1)));
  EXPECT_THAT(core_divisions(kIdleMlp, "[parallel]\nthreads = 3"), ElementsAre(std::pair(1, 3)));
  EXPECT_THAT(core_divisions(kBusyMlp, "[parallel]\nworkers = 1"),
              ElementsAre(std::pair(1, cores)));
  const std::vector<std::pair<int, int>> open = core_divisions(kBusyMlp, "");
  EXPECT_EQ(open.front().first, std::min(cores, 16));
  EXPECT_EQ(open.back(), std::pair(1, cores));
}

TEST(Cores, AResumedRunKeepsItsThreadsUnlessTheConfigurationSetsThem) {
  Plan before;
  before.threads = 5;
  const PrepareOptions options{.resumed = before};
  EXPECT_THAT(core_divisions(kBusyMlp, "", options), ElementsAre(std::pair(1, 5)));
  EXPECT_THAT(core_divisions(kBusyMlp, "[parallel]\nworkers = 1\nthreads = 2", options),
              ElementsAre(std::pair(1, 2)));
}

TEST(Cores, WithoutALayoutThePlanIsSynchronousAndRecordsItsThreads) {
  const RunConfig config = cores_draft(kBusyMlp, "").config;
  const ResolvedRun run = prepare(config, {.profile_s = 0.01});
  EXPECT_EQ(run.plan.schedule, "1f1b");
  EXPECT_EQ(run.plan.rule, "bsp");
  EXPECT_EQ(run.plan.threads, internal::cores_per_rank(nullptr, run.plan.workers));
  EXPECT_EQ(run.profile.threads, run.plan.threads);

  Plan plan = run.plan;
  plan.threads = 5;
  const Plan stored = plan_from(parse_json(to_json(to_value(plan), -1), "plan"));
  const ResolvedRun again = prepare(config, {.plan = stored, .profile = run.profile});
  EXPECT_EQ(again.plan.threads, 5);
  EXPECT_EQ(again.config.parallel.workers, run.plan.workers);
}

// Rounding may differ, because libtorch's operators divide their sums.
TEST(Cores, SeveralThreadsTrainLikeOne) {
  for (const char* model : {"name = 'lenet'\n", "name = 'vgg11'\nwidth = 8\n"}) {
    const RunConfig config =
        cores_config(model, "height = 32\nwidth = 32\n[train]\nbatch = 16\nmomentum = 0.9\n");
    const Workload workload = load_workload(config);
    const auto trained = [&](int threads) {
      Plan plan = testing::plan_of(workload.model, {static_cast<int>(workload.model.layers.size())},
                                   1, "1f1b");
      plan.threads = threads;
      Session session(session_setup(workload.model, plan, config));
      session.train(*workload.data.train, SampleOrder(256, 16, 1), 0, 0, 1, {});
      return testing::state_of(session);
    };
    const std::map<std::string, at::Tensor> expected = trained(1);
    for (const auto& [name, tensor] : trained(3)) {
      EXPECT_LE(testing::max_difference(tensor, expected.at(name)), 1e-5) << model << name;
    }
  }
}

}  // namespace
}  // namespace millrace
