#include "millrace/cli/common/options.h"

#include <fmt/format.h>

#include <CLI/CLI.hpp>
#include <filesystem>
#include <string_view>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/cli/common/subcommands.h"
#include "millrace/core/run_config.h"
#include "millrace/planner/planner.h"
#include "millrace/report/output.h"

namespace millrace::cli {
namespace {

Error wrong(std::string message) { return {ErrorCode::kInvalidArgument, std::move(message)}; }

// The whole command line. Built anew for each parse; refers into `options`.
class Parser {
 public:
  explicit Parser(Options& options) : root_("", "millrace") {
    root_.set_help_flag();
    root_.allow_extras();
    root_.require_subcommand(0, 1);
    root_.add_flag("--json", options.json, "");
    commands_.emplace(root_, options);  // last: they inherit settings of the root
  }

  void run(int argc, char** argv) {
    try {
      root_.parse(argc, argv);
    } catch (const CLI::CallForHelp&) {
      throw;
    } catch (const CLI::ParseError& error) {
      // What was unknown explains most other complaints, so it goes first.
      refuse_unknown_command();
      const Subcommand* command = commands_->parsed_command();
      if (command == nullptr) {
        throw wrong(fmt::format("{}; see `millrace --help`", error.what()));
      }
      command->refuse_unknown();
      if (dynamic_cast<const CLI::RequiredError*>(&error) != nullptr) {
        command->refuse_missing();
      }
      throw command->refusal(error.what());
    }
    refuse_unknown_command();
    const Subcommand* command = commands_->parsed_command();
    if (command == nullptr) {
      throw wrong("missing subcommand; `millrace --help` lists them");
    }
    command->refuse_unknown();
    command->refuse_missing();
    commands_->check_and_complete(*command);
  }

  std::string help() const { return root_.help(); }

 private:
  void refuse_unknown_command() const {
    const std::vector<std::string> extras = root_.remaining();
    if (extras.empty()) {
      return;
    }
    std::vector<std::string> names;
    for (const CLI::App* command : root_.get_subcommands([](const CLI::App*) { return true; })) {
      names.push_back(command->get_name());
    }
    const bool option = extras[0].size() > 1 && extras[0][0] == '-';
    if (option) {
      names = {"--help", "--version", "--json"};
    }
    throw wrong(fmt::format("unknown {} {}{}; see `millrace --help`",
                            option ? "option" : "subcommand", in_quotes(extras[0]),
                            did_you_mean(extras[0], names)));
  }

  CLI::App root_;
  std::optional<Subcommands> commands_;
};

constexpr const char* kOverview =
    R"(millrace {}: pipeline- and data-parallel training of neural networks

Usage: millrace COMMAND [ARGUMENTS]

Inspect and plan
  list       list the available schedules, rules, planners, models, datasets, ...
  schedule   validate and draw a pipeline schedule
  plan       partition a model into stages and replicas
  simulate   predict step time, bubble fraction and memory
  map        map a model to a simulated accelerator

Measure this machine
  doctor     show backends and devices; --measure writes a cluster file
  profile    measure the time and memory of each layer of a model
  tune       search for faster matrix product and convolution schedules

Train and analyze
  train      profile, plan and train a model
  verify     compare loss and gradients with a sequential reference
  compare    compare predicted and measured performance of schedules
  eval       evaluate a checkpoint on its test set
  predict    run a trained model on new files
  generate   sample images from a trained diffusion model
  export     write a checkpoint's weights as a PyTorch state dict
  report     rebuild the HTML report of a run
  replay     find a run's critical path and estimate the effect of changes
  bench      run a benchmark

Rent machines
  cost       simulate a run's cost and find the cheapest plan for a deadline
  autoscale  simulate an autoscaler that serves predictions
  job        write a Slurm or Kubernetes job file

Try first:  millrace schedule --name 1f1b --ranks 4 --microbatches 8
Then:       millrace train examples/fashion_mnist.toml
Help for one command: millrace COMMAND --help
)";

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
    return fmt::format(kOverview, MILLRACE_VERSION);
  }
  if (first == "--version" || first == "-V") {
    return fmt::format("millrace {}\n", MILLRACE_VERSION);
  }
  return std::nullopt;
}

}  // namespace

Options parse(int argc, char** argv, std::optional<int>& exit_status) {
  Options options;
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
    Parser parser(options);
    try {
      parser.run(static_cast<int>(arguments.size()), arguments.data());
    } catch (const CLI::CallForHelp&) {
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
    case Command::kTrain:
    case Command::kVerify:
    case Command::kCompare:
    case Command::kMap:
    case Command::kEval:
    case Command::kExport:
    case Command::kPredict:
    case Command::kGenerate:
    case Command::kDoctor:
    case Command::kBench:
    case Command::kTune:
      return true;
    case Command::kNone:
    case Command::kList:
    case Command::kPlan:
    case Command::kSchedule:
    case Command::kSimulate:
    case Command::kCost:
    case Command::kAutoscale:
    case Command::kJob:
    case Command::kReport:
    case Command::kReplay:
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
