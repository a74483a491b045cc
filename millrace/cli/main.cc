// millrace: the light program. Runs what needs no libtorch, in milliseconds; for the rest it checks
// the input, sets the thread variables and becomes `millrace-torch`.
#include <fmt/format.h>
#include <unistd.h>

#include <filesystem>
#include <optional>
#include <system_error>

#include "millrace/cli/command_files.h"
#include "millrace/cli/commands.h"
#include "millrace/cli/method_command.h"
#include "millrace/comm/launch/child.h"
#include "millrace/comm/launch/environment.h"
#include "millrace/comm/launch/host_scripts.h"
#include "millrace/comm/launch/launch.h"
#include "millrace/comm/launch/run_script.h"
#include "millrace/comm/launch/threads.h"
#include "millrace/comm/launch/worker_processes.h"
#include "millrace/planning/config/load.h"

namespace {

namespace fs = std::filesystem;
using millrace::Error;
using millrace::ErrorCode;
using millrace::Output;
using millrace::cli::check_exists;
using millrace::cli::check_run_exists;
using millrace::cli::Command;
using millrace::cli::Options;

constexpr const char* kTorchProgram = "millrace-torch";

// What can be refused without libtorch is refused before it is loaded.
void check_input(const Options& options) {
  switch (options.command) {
    case Command::kCompare:
      if (options.until.target.empty()) {  // processes_to_start() has read the candidates
        millrace::read_run_config(options.compare.run.config, options.compare.run.set);
      }
      break;
    case Command::kProfile:
      millrace::read_run_config(options.profile.run.config, options.profile.run.set);
      break;
    case Command::kEval:
      check_run_exists(options.eval.dir);
      break;
    case Command::kExport:
      check_run_exists(options.export_weights.dir);
      break;
    case Command::kOfMethod:
      options.method.args->check_input();
      break;
    case Command::kPredict:
      check_run_exists(options.predict.dir);
      for (const std::string& file : options.predict.files) {
        check_exists(file, "an input file");
      }
      break;
    default:
      break;
  }
}

// Beside this program, or where a package puts programs that nobody starts by hand.
fs::path find_torch_program() {
  std::error_code ignored;
  const fs::path here = fs::read_symlink("/proc/self/exe", ignored).parent_path();
  for (const fs::path& folder : {here, here / "../libexec", here / "../libexec/millrace"}) {
    fs::path program = folder / kTorchProgram;
    if (::access(program.c_str(), X_OK) == 0) {
      return program;
    }
  }
  throw Error(ErrorCode::kUnsupported,
              fmt::format("this command needs libtorch, but {} is not in {}; install PyTorch and "
                          "build with -DMILLRACE_TORCH=ON, as ./quickstart does",
                          kTorchProgram, here.string()));
}

int become_torch_program(int argc, char** argv) {
  millrace::set_thread_variables();
  millrace::replace_process(find_torch_program(), {argv, argv + argc});
}

int run(const Options& options, int argc, char** argv) {
  if (options.command == Command::kRun) {
    millrace::erase_variable_values(argc, argv);
    return millrace::cli::run_script_command(options, find_torch_program());
  }
  if (const auto plan = millrace::cli::processes_to_start(options)) {
    millrace::erase_variable_values(argc, argv);
    return launch_command_line(*plan, find_torch_program(), argc, argv);
  }
  if (needs_torch(options)) {
    check_input(options);
    return become_torch_program(argc, argv);
  }
  Output output(options.json);
  return millrace::cli::run_without_torch(options, output);
}

}  // namespace

int main(int argc, char** argv) {
  const std::string first = argc > 1 ? argv[1] : "";
  if (first == millrace::kWorkerCommand || first == millrace::kSupervisorCommand ||
      first == millrace::kIdentityCommand) {
    return millrace::guarded(false, [&] { return become_torch_program(argc, argv); });
  }
  std::optional<int> exit_status;
  const Options options = millrace::cli::parse(argc, argv, exit_status);
  if (exit_status) {
    return *exit_status;
  }
  return millrace::guarded(options.json, [&] { return run(options, argc, argv); });
}
