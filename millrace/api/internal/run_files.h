// Keeps the output of a command from replacing a file of a saved run, or of its data.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "millrace/core/run_config.h"
#include "millrace/train/checkpointing.h"

namespace millrace::internal {

class RunFiles {
 public:
  RunFiles(const std::filesystem::path& run_dir, const RunConfig& config,
           const ResumePoint& checkpoint);

  // Throws Error(kInvalidArgument) if `output` is one of the files, under any name.
  void check_output(const std::string& output) const;

 private:
  void add_checkpoint(const std::filesystem::path& folder);
  void add_data(const RunConfig& config, const RunIdentity& identity);

  std::vector<std::string> paths_;
  std::string data_folder_;       // may also hold outputs, as it is often the working directory
  bool has_label_table_ = false;  // only then can images lie directly in the data folder
};

}  // namespace millrace::internal
