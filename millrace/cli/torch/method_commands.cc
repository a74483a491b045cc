// Runs the commands of methods and tools that need libtorch.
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

#define TOOL(command, run) int run(const Options& options, Output& output);
#include "millrace/methods/registered.def"
#undef TOOL

int run_tool(const Options& options, Output& output) {
  const std::map<Command, decltype(&run_tool)> functions = {
#define TOOL(command, run) {Command::command, run},
#include "millrace/methods/registered.def"
#undef TOOL
  };
  if (!functions.contains(options.command)) {
    throw Error(ErrorCode::kUnsupported, "this command needs a build with MILLRACE_TOOLS=ON");
  }
  return functions.at(options.command)(options, output);
}

}  // namespace millrace::cli
