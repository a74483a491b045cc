// The arguments of `millrace tune`.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/cli/method_command.h"
#include "millrace/planning/config/command_args.h"

namespace millrace::cli {

struct TuneArgs : CommandArgs {
  RunArgs run;
  int64_t trials = 192;      // per task
  bool compare = false;      // the searches with each other, in place of tuning
  std::string output;        // -o plan.json
  bool precompiled = false;  // generates no code

  void add_flags(Subcommand& command) override;
  void check_flags(const Subcommand& command) const override;
  void check_input() const override;
  std::vector<OutputFile> list_files(InputFiles& inputs) const override;
};

}  // namespace millrace::cli
