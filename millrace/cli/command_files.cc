#include "millrace/cli/command_files.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <set>
#include <system_error>

#include "millrace/base/paths.h"
#include "millrace/cli/commands.h"
#include "millrace/cli/method_command.h"
#include "millrace/core/report/curves.h"
#include "millrace/core/report/input_files.h"
#include "millrace/core/report/run_folder.h"
#include "millrace/planning/config/parse.h"
#include "millrace/planning/config/run_candidates.h"
#include "millrace/planning/schedule/registry.h"

namespace millrace::cli {
namespace {

namespace fs = std::filesystem;

bool has_any_suffix(const std::string& path, const std::vector<std::string>& suffixes) {
  return std::ranges::any_of(suffixes,
                             [&](const std::string& suffix) { return has_suffix(path, suffix); });
}

std::vector<OutputFile> schedule_outputs(const ScheduleArgs& args, bool json) {
  if (args.source.name != kSearchName) {
    return {json ? OutputFile{args.output}
                 : drawing_file(args.output, args.lowered ? "text" : args.draw)};
  }
  if (!is_schedule_file(args.output)) {
    return {};  // the search rejects it
  }
  return {OutputFile{args.output, "a schedule", {".sched"}}, OutputFile{plan_file_of(args.output)}};
}

InputFiles& add_source_files(InputFiles& inputs, const ScheduleSource& given) {
  return inputs.plan(given.plan).file(given.file).schedule(given.name);
}

// A folder that already holds a run is resumed with its own files, or else rejected.
std::vector<OutputFile> train_outputs(const TrainArgs& args) {
  std::vector<OutputFile> outputs;
  std::error_code ignored;
  if (!args.dry_run && fs::is_directory(args.run_dir, ignored) &&
      !fs::exists(fs::path(args.run_dir) / kConfigFile, ignored)) {
    for (const std::string& path : run_folder_files(args.run_dir)) {
      outputs.push_back({path, "a run's file", {fs::path(path).extension().string()}});
    }
  }
  return outputs;
}

std::vector<OutputFile> until_files(const RunArgs& run, const UntilArgs& args, InputFiles& inputs) {
  if (args.target.empty()) {
    return {};
  }
  for (const RunCandidate& candidate : read_candidates(run, args.candidates)) {
    add_config(inputs, run.config, candidate.settings);
  }
  inputs.file(args.baseline);
  const fs::path folder = args.output;
  return {OutputFile{(folder / kCurvesFile).string()},
          drawing_file((folder / kCurvesPlotFile).string(), "svg")};
}

// Returns the command's outputs, and adds its inputs to `inputs`.
std::vector<OutputFile> list_command_files(const Options& options, InputFiles& inputs) {
  switch (options.command) {
    case Command::kPlan:
      inputs.run(options.plan.profile).file(options.plan.cluster).schedule(options.plan.schedule);
      return {OutputFile{options.plan.output}};
    case Command::kSchedule:
      add_source_files(inputs, options.schedule.source)
          .run(options.schedule.profile)
          .file(options.schedule.cluster);
      return schedule_outputs(options.schedule, options.json);
    case Command::kSimulate:
      add_source_files(inputs, options.simulate.source)
          .run(options.simulate.profile)
          .file(options.simulate.cluster);
      return {OutputFile{options.simulate.trace},
              drawing_file(options.simulate.draw.empty() ? "" : options.simulate.output,
                           options.simulate.draw)};
    case Command::kTrain:
      add_config(inputs, options.train.run.config, all_settings(options.train))
          .file(options.train.profile);
      return train_outputs(options.train);
    case Command::kCompare:
      return until_files(options.compare.run, options.until, inputs);
    case Command::kProfile:
      add_config(inputs, options.profile.run.config, options.profile.run.set)
          .file(options.profile.from);
      inputs.file(options.profile.predict).run(options.profile.observe_run);
      return {OutputFile{options.profile.output}};
    case Command::kOfMethod:
      return options.method.args->list_files(inputs);
    case Command::kDoctor:
      return {OutputFile{options.doctor.measure ? options.doctor.output : "", "TOML", {".toml"}}};
    default:
      return {};
  }
}

}  // namespace

std::string plan_file_of(const std::string& schedule_file) {
  return schedule_file.substr(0, schedule_file.rfind('.')) + ".plan.json";
}

OutputFile drawing_file(const std::string& path, const std::string& form) {
  if (form == "svg") {
    return {path, "SVG", {".svg", ".xml"}};
  }
  if (form == "html") {
    return {path, "HTML", {".html", ".htm"}};
  }
  return {path, "plain text", {".txt"}};
}

InputFiles& add_config(InputFiles& inputs, const std::string& path,
                       const std::vector<std::string>& settings) {
  Document document = peek_document(path);
  try {
    for (const std::string& setting : settings) {
      apply_setting(document, setting);
    }
  } catch (const Error&) {
    return inputs.file(path);  // the command reports it
  }
  return inputs.config(document.root).file(path);
}

void check_exists(const std::string& path, const char* expected) {
  std::error_code ignored;
  if (!fs::exists(path, ignored)) {
    throw Error(ErrorCode::kBadFile, fmt::format("expected {}, found nothing there", expected))
        .in_file(path);
  }
}

void check_run_exists(const std::string& path) {
  check_exists(path, "a run folder or a checkpoint");
}

void check_outputs(const Options& options, Output& output) {
  InputFiles inputs;
  std::set<fs::path> targets;
  for (const OutputFile& written : list_command_files(options, inputs)) {
    if (written.path.empty()) {
      continue;
    }
    inputs.protect_files(written.path);
    if (!has_any_suffix(written.path, written.suffixes)) {
      inputs.protect_data_folders(written.path);
    }
    std::error_code failure;
    const fs::path target = fs::weakly_canonical(fs::absolute(written.path, failure), failure);
    if (!failure && !targets.insert(target).second) {
      throw Error(ErrorCode::kInvalidArgument,
                  "two outputs would overwrite each other; choose another name for one")
          .in_file(written.path);
    }
    if (const auto warning = misleading_name(written.path, written.content, written.suffixes)) {
      output.warning("warning: " + *warning + "\n");
    }
  }
}

}  // namespace millrace::cli
