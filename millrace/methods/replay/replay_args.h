// The arguments of `millrace replay`.
#pragma once

#include <string>
#include <vector>

#include "millrace/cli/method_command.h"

namespace millrace::cli {

struct ReplayArgs : CommandArgs {
  std::string dir;
  std::vector<std::string> set;  // --set: what-if questions, see replay/what_if.h
  bool optimize = false;         // --optimize: proposals with what they would gain
  std::string trace;             // --trace out.json: of the replay, with what was set

  void add_flags(Subcommand& command) override;
  std::vector<OutputFile> list_files(InputFiles& inputs) const override;
};

}  // namespace millrace::cli
