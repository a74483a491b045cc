// Runs the methods' commands that need libtorch.
#include <map>

#include "millrace/cli/method_command.h"
#include "millrace/cli/torch/commands.h"

namespace millrace::cli {

#define TORCH_COMMAND(entry, run)  \
  extern const CommandEntry entry; \
  int run(const CommandArgs& parsed, Output& output);
#include "millrace/methods/registered.def"
#undef TORCH_COMMAND

int run_method_command(const MethodCall& call, Output& output) {
  const std::map<const CommandEntry*, decltype(MethodCommand::run)> functions = {
#define TORCH_COMMAND(entry, run) {&entry, run},
#include "millrace/methods/registered.def"
#undef TORCH_COMMAND
  };
  return functions.at(call.command->entry)(*call.args, output);
}

}  // namespace millrace::cli
