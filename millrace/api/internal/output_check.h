// Keeps the output of `export`, `predict` or `generate` from replacing a file of the run.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "millrace/core/report/input_files.h"
#include "millrace/core/run_config.h"
#include "millrace/runtime/train/state/checkpointing.h"

namespace millrace::internal {

class OutputCheck {
 public:
  OutputCheck(const std::filesystem::path& run_dir, RunConfig config,
              const ResumePoint& checkpoint);
  // For a run in progress. `folders` are run folders and checkpoints; `weights` are as in
  // Trainer::export_weights().
  OutputCheck(const RunConfig& config, const std::vector<std::string>& folders,
              const std::vector<std::string>& weights);

  // Throws Error(kInvalidArgument) if `output` is a file of the run or its data, under any name.
  void check(const std::string& output) const;

 private:
  void add_run(const std::filesystem::path& run_dir);
  void add_checkpoint(const std::filesystem::path& folder);

  InputFiles inputs_;
  bool has_label_table_ = false;  // only then can images lie directly in the data folder
};

}  // namespace millrace::internal
