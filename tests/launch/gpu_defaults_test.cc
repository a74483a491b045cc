#include "millrace/launch/gpu_defaults.h"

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

  // The processes to start, and the backend.
  std::string choice(int gpus, const LaunchOptions& given = {}) const {
    const LaunchOptions options =
        with_gpu_defaults(given, config_, gpus, [this](const char* name) -> const char* {
          const auto found = variables_.find(name);
          return found == variables_.end() ? nullptr : found->second.c_str();
        });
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

TEST_F(GpuDefaults, UnderALauncherOnlyTheBackendIsChosen) {
  variables_ = {
      {"RANK", "0"}, {"WORLD_SIZE", "2"}, {"MASTER_ADDR", "localhost"}, {"MASTER_PORT", "4000"}};
  EXPECT_EQ(choice(1), "1 nccl");
  variables_["LOCAL_WORLD_SIZE"] = "2";
  EXPECT_EQ(choice(1), "1 ");
  EXPECT_EQ(choice(8), "1 nccl");
}

TEST_F(GpuDefaults, OtherDevicesHaveNone) {
  for (const char* device : {"cpu", "cuda:1"}) {
    config_.train.device = device;
    EXPECT_EQ(count_nccl_gpus(config_), 0);
  }
}

}  // namespace
}  // namespace millrace
