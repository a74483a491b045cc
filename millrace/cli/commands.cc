#include "millrace/cli/commands.h"

#include <cstdlib>
#include <filesystem>

#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/paths.h"
#include "millrace/cli/command_files.h"
#include "millrace/cli/method_command.h"
#include "millrace/comm/launch/child.h"
#include "millrace/comm/launch/gpu_defaults.h"
#include "millrace/comm/launch/plan_launch.h"
#include "millrace/comm/launch/restart.h"
#include "millrace/comm/launch/run_script.h"
#include "millrace/comm/launch/threads.h"
#include "millrace/comm/launch/worker_processes.h"
#include "millrace/core/report/call_report.h"
#include "millrace/planning/config/load.h"
#include "millrace/planning/config/process_workers.h"
#include "millrace/planning/config/run_candidates.h"

namespace millrace::cli {
namespace {

void check_restarts(const ScriptArgs& args) {
  if (args.max_restarts > 0 && args.script == "-") {
    throw Error(ErrorCode::kInvalidArgument,
                "--max-restarts cannot read standard input again; put the script into a file");
  }
  if (args.max_restarts > 0 && find_launcher(std::getenv).num_processes > 1) {
    throw Error(ErrorCode::kInvalidArgument,
                "--max-restarts needs workers that Millrace starts; use --hosts, or the restarts "
                "of this launcher");
  }
}

// Writes the page that stands until the model is called, and returns its absolute path.
std::string begin_report(const ScriptArgs& args) {
  if (args.report.empty()) {
    return "";
  }
  check_not_an_input(args.report, {args.script, args.launch.hosts});
  if (!has_suffix(args.report, ".html") && !has_suffix(args.report, ".htm")) {
    throw Error(ErrorCode::kInvalidArgument,
                "--report writes a web page; give it a name that ends in .html")
        .in_file(args.report);
  }
  write_file_atomically(
      args.report,
      call_report_html({.title = args.script,
                        .explanation = "the script has not called a parallelized model yet"}));
  return std::filesystem::absolute(args.report);
}

}  // namespace

std::optional<LaunchPlan> processes_to_start(const Options& options) {
  if (std::getenv(kJobVariable) != nullptr) {
    return std::nullopt;  // started by our launcher, which has checked the input
  }
  if (options.command == Command::kTrain) {
    const RunConfig config = read_run_config(options.train.run.config, all_settings(options.train));
    return plan_launch(with_gpu_defaults(options.train.launch, config),
                       stated_workers(config.parallel), std::getenv,
                       options.train.dry_run ? RestartPolicy() : restart_policy(config.parallel));
  }
  if (options.command == Command::kVerify) {
    const RunConfig config = read_run_config(options.verify.run.config, options.verify.run.set);
    return plan_launch(options.verify.launch, stated_workers(config.parallel), std::getenv);
  }
  if (options.command == Command::kCompare && !options.until.target.empty()) {
    const RunConfig config =
        read_candidates(options.compare.run, options.until.candidates).front().config;
    return plan_launch(with_gpu_defaults(options.until.launch, config),
                       stated_workers(config.parallel), std::getenv);
  }
  if (options.command == Command::kOfMethod) {
    return options.method.args->processes();
  }
  if (options.command == Command::kBench && options.bench.what == "collectives" &&
      find_world({}, std::getenv).num_processes == 1) {
    return plan_launch({.processes = 2, .backend = options.bench.engine}, 2, std::getenv);
  }
  return std::nullopt;
}

int run_script_command(const Options& options, const std::string& torch_program) {
  const ScriptArgs& args = options.script;
  check_restarts(args);
  if (is_launched_as_worker(args.launch)) {
    set_thread_variables();
    replace_process(torch_program, {"millrace", kWorkerCommand});
  }
  std::vector<std::string> arguments = {args.script};
  if (args.is_module) {
    arguments.insert(arguments.begin(), "-m");
  } else if (args.script != "-") {
    check_exists(args.script, "a Python script");
  }
  arguments.insert(arguments.end(), args.arguments.begin(), args.arguments.end());
  return run_script(
      {args.launch, arguments, torch_program, options.json, args.max_restarts, begin_report(args)});
}

int run_without_torch(const Options& options, Output& output) {
  check_outputs(options, output);
  switch (options.command) {
    case Command::kList:
      return run_list(options.list, output);
    case Command::kPlan:
      return run_plan(options.plan, output);
    case Command::kSchedule:
      return run_schedule(options.schedule, output);
    case Command::kSimulate:
      return run_simulate(options.simulate, output);
    case Command::kOfMethod:
      return options.method.command->run(*options.method.args, output);
    case Command::kProfile:
      return run_import(options.profile, output);
    case Command::kReport:
      return run_report(options.report, output);
    case Command::kStatus:
      return run_status(output);
    default:
      throw Error(ErrorCode::kInternal, "the subcommand has no handler");
  }
}

}  // namespace millrace::cli
