#include "millrace/comm/launch/gpu_defaults.h"

#include <gtest/gtest.h>

#include <map>
#include <string>

namespace millrace {
namespace {

class GpuDefaults : public ::testing::Test {
 protected:
  GpuDefaults() {
    config_.train.device = "cuda";
    config_.parallel.auto_workers = true;
  }

  void set_workers(int workers) {
    config_.parallel.auto_workers = false;
    config_.parallel.workers = workers;
  }

  GetVariable environment() const {
    return [this](const char* name) -> const char* {
      const auto found = variables_.find(name);
      return found == variables_.end() ? nullptr : found->second.c_str();
    };
  }

  bool prefers_nccl(const std::string& backend = "") const {
    return find_run_world(backend, config_, environment()).prefers_nccl;
  }

  // The processes to start, and the backend.
  std::string choice(int gpus, const LaunchOptions& given = {}) const {
    const LaunchOptions options = with_gpu_defaults(given, config_, gpus, environment());
    return std::to_string(options.processes.value_or(1)) + " " + options.backend;
  }

  RunConfig config_;
  std::map<std::string, std::string> variables_;
};

TEST_F(GpuDefaults, OneProcessPerGpuOverNccl) {
  EXPECT_EQ(choice(8), "8 nccl");
  EXPECT_EQ(choice(1), "1 ");
  EXPECT_EQ(choice(0), "1 ");
  config_.train.batch = 6;
  EXPECT_EQ(choice(8), "3 nccl");
  set_workers(2);
  EXPECT_EQ(choice(8), "2 nccl");
}

TEST_F(GpuDefaults, GivenOptionsStay) {
  EXPECT_EQ(choice(8, {.processes = 1}), "1 ");
  EXPECT_EQ(choice(8, {.processes = 2}), "2 nccl");
  EXPECT_EQ(choice(8, {.backend = "gloo"}), "8 gloo");
}

TEST_F(GpuDefaults, RunsThatNcclRejectsDoNotGetIt) {
  set_workers(4);
  EXPECT_EQ(choice(2), "1 ");
  EXPECT_EQ(choice(2, {.processes = 4}), "4 ");
  EXPECT_EQ(choice(4, {.processes = 2}), "2 ");
  config_.parallel.chain_replication_steps = 5;
  EXPECT_EQ(choice(4), "4 ");
}

TEST_F(GpuDefaults, SlurmsProcessesChooseWhenTheyMeet) {
  variables_ = {{"SLURM_PROCID", "0"},
                {"SLURM_NTASKS", "2"},
                {"SLURM_JOB_ID", "7"},
                {"MASTER_ADDR", "localhost"}};
  EXPECT_EQ(choice(1), "1 ");
  EXPECT_EQ(choice(8), "1 ");
  EXPECT_TRUE(prefers_nccl());
  EXPECT_FALSE(prefers_nccl("gloo"));
  config_.parallel.max_restarts = 1;
  config_.parallel.min_workers = 1;
  EXPECT_FALSE(prefers_nccl()) << "survivors regroup only on Gloo";
}

TEST_F(GpuDefaults, ProcessesOnSeveralHostsChooseWhenTheyMeet) {
  const auto launch = [this](const char* backend) {
    return with_gpu_defaults({.backend = backend, .hosts = "hosts"}, config_, 0, environment());
  };
  EXPECT_TRUE(launch("gloo").env.empty());
  const std::string passed = launch("").env.at(0);
  variables_ = {{kProcessVariable, "0"},
                {kProcessesVariable, "2"},
                {kEngineVariable, "gloo"},
                {kJobVariable, "job"},
                {kStoreVariable, "localhost:4000"}};
  EXPECT_FALSE(prefers_nccl());
  variables_.emplace(passed.substr(0, passed.find('=')), "1");
  EXPECT_TRUE(prefers_nccl());
}

TEST_F(GpuDefaults, OtherDevicesHaveNone) {
  for (const char* device : {"cpu", "cuda:1"}) {
    config_.train.device = device;
    EXPECT_EQ(count_nccl_gpus(config_), 0);
  }
}

}  // namespace
}  // namespace millrace
