#include "millrace/cli/torch/program.h"

#include <ATen/Parallel.h>

#include <optional>
#include <string>

#include "millrace/api/process_setup.h"
#include "millrace/api/trainer_worker.h"
#include "millrace/base/heap.h"
#include "millrace/cli/command_files.h"
#include "millrace/cli/commands.h"
#include "millrace/cli/common/options.h"
#include "millrace/cli/torch/commands.h"
#include "millrace/comm/launch/environment.h"
#include "millrace/comm/launch/host_scripts.h"
#include "millrace/comm/launch/run_script.h"
#include "millrace/comm/launch/worker_processes.h"
#include "millrace/core/report/output.h"
#include "millrace/hosts/supervisor/supervisor.h"
#include "millrace/hosts/supervisor/worker.h"

namespace millrace {
namespace {

int run_with_torch(const cli::Options& options, Output& output) {
  using cli::Command;
  cli::check_outputs(options, output);
  switch (options.command) {
    case Command::kTrain:
      return run_train(options.train, output);
    case Command::kProfile:
      return run_profile(options.profile, output);
    case Command::kEval:
      return run_eval(options.eval, output);
    case Command::kExport:
      return run_export(options.export_weights, output);
    case Command::kPredict:
      return run_predict(options.predict, output);
    case Command::kOfMethod:
      return run_method_command(options.method, output);
    case Command::kDoctor:
      return run_doctor(options.doctor, output);
    default:
      return run_tool(options, output);
  }
}

}  // namespace

int run_program(int argc, char** argv) {
  const std::string first = argc > 1 ? argv[1] : "";
  if (first == kWorkerCommand) {
    return guarded(false, [&] { return run_worker({argv + 2, argv + argc}); });
  }
  if (first == kTrainerWorkerCommand && argc == 4) {
    return guarded(false, [&] { return serve_trainer(std::stoi(argv[2]), std::stoi(argv[3])); });
  }
  if (first == kIdentityCommand) {
    return guarded(false, [&] { return print_worker_identity(/*with_cuda=*/argc > 2); });
  }
  if (first == kSupervisorCommand && argc == 3) {
    return guarded(false, [&] { return run_supervisor(argv[2]); });
  }
  std::optional<int> exit_status;
  const cli::Options options = cli::parse(argc, argv, exit_status);
  if (exit_status) {
    return *exit_status;
  }
  erase_variable_values(argc, argv);
  return guarded(options.json, [&] {
    if (options.command == cli::Command::kRun) {
      return cli::run_script_command(options, kThisProgram);
    }
    update_catalog();
    Output output(options.json);
    if (!needs_torch(options)) {
      return run_without_torch(options, output);
    }
    if (const std::optional<LaunchPlan> plan = cli::processes_to_start(options)) {
      return launch_command_line(*plan, kThisProgram, argc, argv);
    }
    keep_freed_memory();
    at::set_num_threads(1);
    return run_with_torch(options, output);
  });
}

}  // namespace millrace
