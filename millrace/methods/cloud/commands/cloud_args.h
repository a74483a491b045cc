// The arguments of `millrace cost`, `autoscale` and `job`.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/cli/method_command.h"
#include "millrace/methods/cloud/job_files.h"

namespace millrace::cli {

struct CostArgs : CommandArgs {
  std::string profile;
  std::string cluster;
  std::string plan;  // empty: compare numbers of machines
  std::string schedule = "1f1b";
  int64_t steps = 0;
  int64_t batch = 0;
  std::optional<double> deadline_hours;
  double startup_s = 120;
  double save_s = 10;
  int optimizer_buffers = 1;
  std::string output;  // -o plan.json

  void add_flags(Subcommand& command) override;
  std::vector<OutputFile> list_files(InputFiles& inputs) const override;
};

struct AutoscaleArgs : CommandArgs {
  std::string cluster;
  double service_s = 0;
  std::vector<double> load;  // requests per second in each period
  double period_s = 1800;
  double interval_s = 30;
  double startup_s = 120;
  double up = 0.8;
  double down = 0.4;
  int64_t seed = 1;

  void add_flags(Subcommand& command) override;
};

struct JobArgs : CommandArgs {
  std::string scheduler;  // slurm or kubernetes
  std::string program = "millrace";
  // As for `train`.
  std::string config;
  std::vector<std::string> set;
  std::optional<int> workers;
  std::string plan;
  std::string run_dir;
  std::string backend;

  cloud::Job job;  // without its command
  std::string output;

  void add_flags(Subcommand& command) override;
  std::vector<OutputFile> list_files(InputFiles& inputs) const override;
};

}  // namespace millrace::cli
