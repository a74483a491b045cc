#include "millrace/cli/command_files.h"

#include <algorithm>
#include <filesystem>
#include <set>
#include <system_error>

#include "millrace/base/paths.h"
#include "millrace/cli/commands.h"
#include "millrace/config/parse.h"
#include "millrace/report/run_folder.h"
#include "millrace/schedule/language/language.h"

namespace millrace::cli {
namespace {

namespace fs = std::filesystem;

struct OutputFile {
  std::string path;  // empty: not written
  std::string content = "JSON";
  std::vector<std::string> suffixes = {".json"};
};

bool has_any_suffix(const std::string& path, const std::vector<std::string>& suffixes) {
  return std::ranges::any_of(suffixes,
                             [&](const std::string& suffix) { return has_suffix(path, suffix); });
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

OutputFile job_file(const JobArgs& args) {
  if (args.scheduler == "slurm") {
    return {args.output, "a shell script", {".sh", ".sbatch", ".slurm"}};
  }
  return {args.output, "JSON", {".json", ".yaml", ".yml"}};  // JSON is valid YAML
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

std::vector<std::string> run_folder_files(const fs::path& dir) {
  std::vector<std::string> files;
  for (const char* name :
       {kConfigFile, kProfileFile, kClusterFile, kPlanFile, kPlanTextFile, kPredictionFile,
        kTraceFile, kPerfettoFile, kMetricsFile, kReportFile, "run.json"}) {
    files.push_back(dir / name);
  }
  return files;
}

// Collects a command's inputs, with the files that they name in turn. An input that cannot be
// parsed names none; the command reports it. A pipe is not opened, because it can be read only
// once.
class CommandInputs {
 public:
  CommandInputs& file(const std::string& path) {
    std::error_code ignored;
    (fs::is_directory(path, ignored) ? data_folders_ : files_).push_back(path);
    return *this;
  }

  // A run folder, or a file that is given in its place.
  CommandInputs& run(const std::string& path) {
    std::error_code ignored;
    if (!fs::is_directory(path, ignored)) {
      return file(path);
    }
    for (const std::string& name : run_folder_files(path)) {
      files_.push_back(name);
    }
    files_.push_back(fs::path(path) / kCheckpointsFolder);
    files_.push_back(fs::path(path) / kModelFolder);
    return *this;
  }

  CommandInputs& model(const std::string& folder) {
    return folder.empty() ? *this : weights(folder).file(folder + "/model.json");
  }

  // A safetensors file, an index of shards, or a folder of either.
  CommandInputs& weights(const std::string& path) {
    std::error_code ignored;
    const bool is_index = has_suffix(path, ".json");
    add_files_in(is_index ? fs::absolute(path, ignored).parent_path() : fs::path(path),
                 {".safetensors", ".safetensors.index.json"});
    return file(path);
  }

  CommandInputs& schedule(const std::string& name) {
    return is_schedule_file(name) ? file(name) : *this;
  }

  CommandInputs& plan(const std::string& path) {
    const Document document = peek(path, {});
    return file(path).schedule(text_at(&document.root, "schedule"));
  }

  CommandInputs& source(const ScheduleSource& given) {
    return plan(given.plan).file(given.file).schedule(given.name);
  }

  CommandInputs& config(const std::string& path, const std::vector<std::string>& settings) {
    const Value root = peek(path, settings).root;
    if (const Value* data = root.find("data")) {
      dataset(*data);
    }
    const Value* parallel = root.find("parallel");
    return file(path)
        .model(text_at(root.find("model"), "path"))
        .plan(text_at(parallel, "plan"))
        .schedule(text_at(parallel, "schedule"))
        .file(text_at(parallel, "cluster"))
        .weights(text_at(root.find("train"), "init_weights"))
        .file(text_at(root.find("emulate"), "profile"));
  }

  void protect_from(const OutputFile& written) const {
    check_not_an_input(written.path, files_);
    // A data folder, such as ".", may also hold this command's earlier output.
    if (!has_any_suffix(written.path, written.suffixes)) {
      check_not_an_input(written.path, data_folders_);
    }
  }

 private:
  void add_files_in(const fs::path& folder, const std::vector<std::string>& suffixes) {
    std::error_code ignored;
    for (const fs::directory_entry& entry : fs::directory_iterator(folder, ignored)) {
      if (has_any_suffix(entry.path(), suffixes)) {
        files_.push_back(entry.path());
      }
    }
  }

  // Its other files are named relative to its path, and a graph's tables are found beside its
  // edges.
  void dataset(const Value& data) {
    std::error_code ignored;
    const fs::path path = fs::absolute(text_at(&data, "path"), ignored);
    const fs::path folder = fs::is_directory(path, ignored) ? path : path.parent_path();
    for (const auto& [key, value] : data.object) {
      if (key != "name" && !value.string.empty()) {
        file(value.string).file(folder / value.string);
      }
    }
    if (text_at(&data, "name") == "graph") {
      add_files_in(folder, {".csv", ".tsv", ".txt", ".gz", ".content", ".cites"});
    }
  }

  static Document peek(const std::string& path, const std::vector<std::string>& settings) {
    try {
      std::error_code ignored;
      Document document =
          fs::is_regular_file(path, ignored) ? read_document(path) : Document{path, Value::map()};
      for (const std::string& setting : settings) {
        apply_setting(document, setting);
      }
      return document;
    } catch (const Error&) {
      return Document{path, Value::map()};
    }
  }

  static std::string text_at(const Value* table, const char* key) {
    const Value* value = table == nullptr ? nullptr : table->find(key);
    return value == nullptr ? "" : value->string;
  }

  std::vector<std::string> files_;
  std::vector<std::string> data_folders_;
};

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

// Returns the command's outputs, and adds its inputs to `inputs`.
std::vector<OutputFile> list_command_files(const Options& options, CommandInputs& inputs) {
  switch (options.command) {
    case Command::kPlan:
      inputs.run(options.plan.profile).file(options.plan.cluster).schedule(options.plan.schedule);
      return {OutputFile{options.plan.output}};
    case Command::kSchedule:
      inputs.source(options.schedule.source)
          .run(options.schedule.profile)
          .file(options.schedule.cluster);
      return schedule_outputs(options.schedule, options.json);
    case Command::kSimulate:
      inputs.source(options.simulate.source)
          .run(options.simulate.profile)
          .file(options.simulate.cluster);
      return {OutputFile{options.simulate.trace},
              drawing_file(options.simulate.draw.empty() ? "" : options.simulate.output,
                           options.simulate.draw)};
    case Command::kCost:
      inputs.run(options.cost.profile).file(options.cost.cluster);
      inputs.plan(options.cost.plan).schedule(options.cost.schedule);
      return {OutputFile{options.cost.output}};
    case Command::kJob:
      inputs.config(options.job.config, options.job.set)
          .plan(options.job.plan)
          .file(options.job.program);
      return {job_file(options.job)};
    case Command::kReplay:
      inputs.run(options.replay.dir);
      return {OutputFile{options.replay.trace}};
    case Command::kTrain:
      inputs.config(options.train.run.config, all_settings(options.train))
          .file(options.train.profile);
      return train_outputs(options.train);
    case Command::kProfile:
      inputs.config(options.profile.run.config, options.profile.run.set).file(options.profile.from);
      inputs.file(options.profile.predict).run(options.profile.observe_run);
      return {OutputFile{options.profile.output}};
    case Command::kTune:
      inputs.config(options.tune.run.config, options.tune.run.set);
      return {OutputFile{options.tune.output}};
    case Command::kMap:
      inputs.config(options.map.model, options.map.set)
          .model(options.map.model)
          .file(options.map.hardware);
      return {drawing_file(options.map.output, "svg")};
    case Command::kDoctor:
      return {OutputFile{options.doctor.measure ? options.doctor.output : "", "TOML", {".toml"}}};
    default:
      return {};
  }
}

}  // namespace

void check_outputs(const Options& options, Output& output) {
  CommandInputs inputs;
  std::set<fs::path> targets;
  for (const OutputFile& written : list_command_files(options, inputs)) {
    if (written.path.empty()) {
      continue;
    }
    inputs.protect_from(written);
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
