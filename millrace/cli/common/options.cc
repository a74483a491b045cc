#include "millrace/cli/common/options.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <string_view>

#include "millrace/cli/common/overview.h"
#include "millrace/cli/common/subcommands.h"
#include "millrace/cli/method_command.h"
#include "millrace/core/report/output.h"
#include "millrace/core/run_config.h"
#include "millrace/planning/planner/planner.h"

namespace millrace::cli {
namespace {

bool has_argument(int argc, char** argv, std::string_view text) {
  for (int i = 1; i < argc; ++i) {
    if (argv[i] == text) {
      return true;
    }
  }
  return false;
}

// What needs no parser: no arguments, the overview, the version. Nothing when it is none of these.
std::optional<std::string> answer_at_once(int argc, char** argv) {
  const std::string_view first = argc > 1 ? argv[1] : "";
  if (argc <= 1 || first == "--help" || first == "-h" || (first == "help" && argc == 2)) {
    return command_overview();
  }
  if (first == "--version" || first == "-V") {
    return fmt::format("millrace {}\n", MILLRACE_VERSION);
  }
  return std::nullopt;
}

// The number of arguments that are Millrace's. Under `run`, those after the script's name are not.
int count_own_arguments(int argc, char** argv) {
  int i = argc > 1 && std::string_view(argv[1]) == "--json" ? 2 : 1;
  if (i >= argc || std::string_view(argv[i]) != "run") {
    return argc;
  }
  for (++i; i < argc; ++i) {
    const std::string_view argument = argv[i];
    if (argument == "--hosts" || argument == "--processes" || argument == "--env" ||
        argument == "--max-restarts" || argument == "--report") {
      ++i;
    } else if (argument == "-" || !argument.starts_with('-')) {
      return i + 1;
    }
  }
  return argc;
}

}  // namespace

Options parse(int argc, char** argv, std::optional<int>& exit_status) {
  Options options;
  const int num_own = count_own_arguments(argc, argv);
  options.script.arguments.assign(argv + num_own, argv + argc);
  argc = num_own;
  const bool json = has_argument(argc, argv, "--json");
  const int status = guarded(json, [&] {
    if (const std::optional<std::string> text = answer_at_once(argc, argv)) {
      Output(false).text(*text);
      exit_status = 0;
      return 0;
    }
    // `millrace help plan` is `millrace plan --help`.
    std::string help_flag = "--help";
    std::vector<char*> arguments(argv, argv + argc);
    if (std::string_view(argv[1]) == "help") {
      arguments.erase(arguments.begin() + 1);
      arguments.resize(2);
      arguments.push_back(help_flag.data());
    }
    CommandParser parser(options.json);
    Subcommands commands(parser, options);
    if (const Subcommand* command =
            parser.parse(static_cast<int>(arguments.size()), arguments.data())) {
      commands.check_and_complete(*command);
    } else {
      Output(false).text(parser.help());
      exit_status = 0;
    }
    return 0;
  });
  if (status != 0) {
    exit_status = status;
  }
  return options;
}

bool needs_torch(const Options& options) {
  switch (options.command) {
    case Command::kProfile:
      return options.profile.from.empty();
    case Command::kOfMethod:
      return options.method.command->run == nullptr;
    case Command::kTrain:
    case Command::kVerify:
    case Command::kCompare:
    case Command::kEval:
    case Command::kExport:
    case Command::kPredict:
    case Command::kDoctor:
    case Command::kBench:
      return true;
    case Command::kNone:
    case Command::kList:
    case Command::kPlan:
    case Command::kSchedule:
    case Command::kSimulate:
    case Command::kReport:
    case Command::kRun:
    case Command::kStatus:
      return false;
  }
  return false;
}

std::vector<std::string> all_settings(const TrainArgs& args) {
  std::vector<std::string> settings = args.run.set;
  if (args.workers) {
    settings.push_back(fmt::format("parallel.workers={}", *args.workers));
  }
  if (!args.plan.empty()) {
    ParallelConfig parallel;
    parallel.plan = args.plan;
    std::error_code ignored;
    if (!parallel.plan_is_file() && std::filesystem::is_regular_file(args.plan, ignored) &&
        std::ranges::count(planners(), args.plan, &PlannerEntry::name) == 0) {
      parallel.plan = "./" + args.plan;  // a plan file without the usual suffix
    }
    // Quoted as JSON, which TOML reads too: a path may hold quotes and backslashes.
    settings.push_back("parallel.plan=" + to_json(Value::of(parallel.plan), -1));
  }
  return settings;
}

}  // namespace millrace::cli
