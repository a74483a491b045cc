// The arguments of `millrace map`.
#pragma once

#include <string>
#include <vector>

#include "millrace/cli/method_command.h"

namespace millrace::cli {

struct MapArgs : CommandArgs {
  std::string model;  // run.toml, or the folder of a converted model
  std::string hardware;
  std::vector<std::string> set;  // of either file
  bool verify = false;
  std::string output;  // -o mapping.svg

  void add_flags(Subcommand& command) override;
  std::vector<OutputFile> list_files(InputFiles& inputs) const override;
};

}  // namespace millrace::cli
