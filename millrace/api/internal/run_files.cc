#include "millrace/api/internal/run_files.h"

#include <fmt/format.h>

#include <fstream>

#include "millrace/base/paths.h"
#include "millrace/report/run_folder.h"

namespace millrace::internal {
namespace {

// Whether it looks like what `export`, `predict` or `generate` writes.
bool is_earlier_output(const std::filesystem::path& file) {
  std::string start(16, '\0');
  std::ifstream(file, std::ios::binary).read(start.data(), std::ssize(start));
  const bool is_safetensors = start[7] == '\0' && start.substr(8, 2) == "{\"";
  return is_safetensors || start.find("file,sample,") != std::string::npos ||
         has_suffix(file.string(), ".safetensors.index.json") || file.filename() == "samples.png";
}

}  // namespace

RunFiles::RunFiles(const std::filesystem::path& run_dir, const RunConfig& config,
                   const ResumePoint& checkpoint) {
  for (const char* name : {kConfigFile, kProfileFile, kClusterFile, kPlanFile, kPredictionFile,
                           kTraceFile, kMetricsFile, "run.json"}) {
    paths_.push_back(run_dir / name);
  }
  paths_.push_back(run_dir / kModelFolder);
  paths_.push_back(run_dir / kCheckpointsFolder / kLatestFile);
  std::error_code ignored;
  for (const auto& entry :
       std::filesystem::directory_iterator(run_dir / kCheckpointsFolder, ignored)) {
    add_checkpoint(entry.path());
  }
  add_checkpoint(checkpoint.path);
  for (const TensorEntry& tensor : checkpoint.manifest.tensors) {
    for (const TensorSlice& slice : tensor.slices) {
      paths_.push_back(std::filesystem::path(checkpoint.path) / slice.file);
    }
  }
  const ParallelConfig& parallel = config.parallel;
  paths_.insert(paths_.end(), {config.model.path, config.train.init_weights});
  for (const std::string& name : {parallel.plan, parallel.cluster, parallel.schedule,
                                  config.emulate ? config.emulate->profile : std::string()}) {
    if (std::filesystem::is_regular_file(name, ignored)) {  // or it names a method
      paths_.push_back(name);
    }
  }
  add_data(config, checkpoint.manifest.identity);
}

// By name, because a checkpoint's folder is also the default place of its export.
void RunFiles::add_checkpoint(const std::filesystem::path& folder) {
  for (const char* name : {kManifestFile, kTensorsFile, kReplicaTensorsFile, kUserTensorsFile,
                           kDataTensorsFile, "replicas.json"}) {
    paths_.push_back(folder / name);
  }
}

void RunFiles::add_data(const RunConfig& config, const RunIdentity& identity) {
  const auto option = [&](const char* key) {
    if (const Value* given = config.data.options.find(key)) {
      return given->string;
    }
    const auto recorded = identity.values.find(fmt::format("data.{}", key));  // the default
    return recorded != identity.values.end() ? recorded->second : std::string();
  };
  std::filesystem::path folder = option("path");
  std::error_code ignored;
  if (std::filesystem::is_directory(folder, ignored)) {
    data_folder_ = folder;
  } else {
    paths_.push_back(folder);
    folder = std::filesystem::absolute(folder, ignored).parent_path();
    if (config.data.name == "graph") {  // its other tables are found beside the edges
      data_folder_ = folder;
    }
  }
  const std::string labels = option("labels");
  has_label_table_ = !labels.empty() && std::filesystem::exists(folder / labels, ignored);
  for (const auto& entry : std::filesystem::directory_iterator(data_folder_, ignored)) {
    has_label_table_ = has_label_table_ || entry.path().filename().string().starts_with("labels.");
  }
  for (const char* key : {"labels", "test_labels", "features", "split"}) {
    if (const std::string name = option(key); !name.empty()) {
      paths_.push_back(folder / name);
    }
  }
}

void RunFiles::check_output(const std::string& output) const {
  check_not_an_input(output, paths_);
  std::error_code ignored;
  const std::filesystem::path file = std::filesystem::canonical(output, ignored);
  const bool is_loose_image =
      !has_label_table_ && has_suffix(file.string(), ".png") &&
      std::filesystem::equivalent(file.parent_path(), data_folder_, ignored);
  if (std::filesystem::is_regular_file(file, ignored) && !is_loose_image &&
      !is_earlier_output(file)) {
    check_not_an_input(output, {data_folder_});
  }
}

}  // namespace millrace::internal
