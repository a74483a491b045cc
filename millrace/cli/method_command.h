// How a method adds a subcommand. Its method.def has COMMAND(entry, run), or TORCH_COMMAND(entry,
// run) if `run` needs libtorch. Both symbols are in millrace::cli. The entry and its arguments are
// defined outside the method's torch/, so that `millrace` parses every command without libtorch:
//
//   struct ToyArgs : CommandArgs {
//     int size = 1;
//     void add_flags(Subcommand& command) override { command.count("--size", size, "its size"); }
//   };
//   extern const CommandEntry kToyCommand = {
//       .name = "toy", .make_args = default_args<ToyArgs>, .text = "Show a toy",
//       .example = "millrace toy --size 2", .summary = "show a toy"};
//   int run_toy(const CommandArgs& parsed, Output& output) {  // returns the exit status
//     output.text(std::to_string(dynamic_cast<const ToyArgs&>(parsed).size) + "\n");
//     return 0;
//   }
#pragma once

#include <memory>
#include <optional>
#include <string_view>
#include <vector>

#include "millrace/cli/command_files.h"
#include "millrace/cli/common/parser.h"
#include "millrace/comm/launch/launch.h"
#include "millrace/core/report/output.h"

namespace millrace::cli {

// The arguments of a method's command. Its functions are called in this order.
struct CommandArgs {
  virtual ~CommandArgs() = default;
  virtual void add_flags(Subcommand& command) = 0;
  // Throws command.refusal() if the parsed flags conflict.
  virtual void check_flags(const Subcommand& /*command*/) const {}
  // For a TORCH_COMMAND: the processes that are to run it in place of this one.
  virtual std::optional<LaunchPlan> processes() const { return std::nullopt; }
  // For a TORCH_COMMAND: rejects bad input before libtorch is loaded. It is not always called.
  virtual void check_input() const {}
  // Returns the files that it writes, and adds those that it reads, so that none is overwritten.
  virtual std::vector<OutputFile> list_files(InputFiles& /*inputs*/) const { return {}; }
};

template <typename Args>
std::unique_ptr<CommandArgs> default_args() {
  return std::make_unique<Args>();
}

struct CommandEntry {
  const char* name;
  std::unique_ptr<CommandArgs> (*make_args)();
  const char* text;     // the start of its own help
  const char* example;  // the end of its own help
  // Its line in `millrace --help`, under an existing or a new heading.
  const char* summary;
  std::string_view section = "Other commands";
  std::string_view after{};  // the command above it; empty: it comes last
};

struct MethodCommand {
  const CommandEntry* entry;
  int (*run)(const CommandArgs& parsed, Output& output);  // null if it needs libtorch
};
// In the order of methods.def.
const std::vector<MethodCommand>& method_commands();

}  // namespace millrace::cli
