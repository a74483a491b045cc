#include "millrace/cli/method_command.h"

namespace millrace::cli {

#define COMMAND(entry, run)        \
  extern const CommandEntry entry; \
  int run(const CommandArgs& parsed, Output& output);
#define TORCH_COMMAND(entry, run) extern const CommandEntry entry;
#include "millrace/methods/registered.def"
#undef COMMAND
#undef TORCH_COMMAND

const std::vector<MethodCommand>& method_commands() {
  static const std::vector<MethodCommand> commands = {
#define COMMAND(entry, run) MethodCommand{&entry, run},
#define TORCH_COMMAND(entry, run) MethodCommand{&entry, nullptr},
#include "millrace/methods/registered.def"
#undef COMMAND
#undef TORCH_COMMAND
  };
  return commands;
}

}  // namespace millrace::cli
