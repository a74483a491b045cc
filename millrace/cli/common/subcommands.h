// The builtin subcommands' arguments, help texts and checks. options.cc parses a command line with
// them.
#pragma once

#include <map>
#include <optional>

#include "millrace/cli/common/options.h"
#include "millrace/cli/common/parser.h"

namespace millrace::cli {

// Groups of flags that methods' commands share.
void add_run(Subcommand& command, RunArgs& run, bool required = true);
void add_launch(Subcommand& command, LaunchOptions& launch);
void add_optimizer_buffers(Subcommand& command, int& buffers);

// Adds every subcommand to `parser`, which then writes into `options`; both must outlive this.
class Subcommands {
 public:
  Subcommands(CommandParser& parser, Options& options);
  Subcommands(const Subcommands&) = delete;
  Subcommands& operator=(const Subcommands&) = delete;

  // Selects the parsed command, rejects arguments that conflict, and sets the options that follow
  // from others.
  void check_and_complete(const Subcommand& command);

 private:
  Subcommand& add(Command id, const char* name, const char* text, const char* example);
  void add_list();
  void add_plan();
  void add_schedule_and_simulate();
  void add_report();
  void add_training();
  void add_script();
  void add_profile();
  void add_saved_run_commands();
  void add_doctor();
  void add_bench();
  void add_methods();

  CommandParser& parser_;
  Options& options_;
  std::optional<int> verify_workers_;  // verify -n, which becomes a --set
  std::map<const Subcommand*, Command> ids_;
  std::map<const Subcommand*, MethodCall> calls_;
};

}  // namespace millrace::cli
