// The arguments of `millrace generate`. It checks its own outputs, because a checkpoint determines
// its inputs.
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>
#include <string>

#include "millrace/cli/method_command.h"
#include "millrace/comm/launch/launch_options.h"

namespace millrace::cli {

struct GenerateArgs : CommandArgs {
  std::string dir;  // run folder or checkpoint
  std::string method = "pipefusion";
  std::optional<int> workers;  // -n
  std::optional<int> patches;  // default: the workers
  int64_t images = 80;
  int64_t steps = 50;
  int64_t warmup_steps = 1;
  int64_t seed = 1;
  int threads = 1;
  int64_t timeout_s = 60;
  LaunchOptions launch;
  std::string output;   // --out; empty: samples.png, or none if there are `tensors`
  std::string tensors;  // --tensors

  int num_workers() const {
    return workers.value_or(method == "serial" ? 1 : std::max(2, launch.processes.value_or(1)));
  }

  void add_flags(Subcommand& command) override;
  void check_flags(const Subcommand& command) const override;
  std::optional<LaunchPlan> processes() const override;
  void check_input() const override { check_run_exists(dir); }
};

}  // namespace millrace::cli
