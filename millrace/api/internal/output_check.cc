#include "millrace/api/internal/output_check.h"

#include <fstream>

#include "millrace/base/paths.h"
#include "millrace/core/report/run_folder.h"
#include "millrace/planning/config/parse.h"
#include "millrace/runtime/checkpoint/part_files.h"
#include "millrace/runtime/checkpoint/slice_tables.h"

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

OutputCheck::OutputCheck(const std::filesystem::path& run_dir, RunConfig config,
                         const ResumePoint& checkpoint) {
  const auto& recorded = checkpoint.manifest.identity.values;
  if (config.data.options.find("path") == nullptr && recorded.contains("data.path")) {
    config.data.options.set("path", Value::of(recorded.at("data.path")));  // the default
  }
  inputs_.config(to_value(config));
  add_run(run_dir);
  add_checkpoint(checkpoint.path);
  for (const TensorEntry& tensor : checkpoint.manifest.tensors) {
    for (const TensorSlice& slice : tensor.slices) {
      inputs_.file(std::filesystem::path(checkpoint.path) / slice.file);
    }
  }
  std::error_code ignored;
  const Value* labels = config.data.options.find("labels");
  has_label_table_ = labels != nullptr && std::filesystem::is_regular_file(
                                              inputs_.data_folder() / labels->string, ignored);
  for (const auto& entry : std::filesystem::directory_iterator(inputs_.data_folder(), ignored)) {
    has_label_table_ = has_label_table_ || entry.path().filename().string().starts_with("labels.");
  }
}

OutputCheck::OutputCheck(const RunConfig& config, const std::vector<std::string>& folders,
                         const std::vector<std::string>& weights) {
  inputs_.config(to_value(config));
  for (const std::string& folder : folders) {
    if (!folder.empty()) {
      add_run(folder);
      add_checkpoint(folder);
    }
  }
  for (const std::string& path : weights) {
    inputs_.weights(path);
  }
}

void OutputCheck::add_run(const std::filesystem::path& run_dir) {
  inputs_.run_without_checkpoints(run_dir).file(run_dir / kCheckpointsFolder / kLatestFile);
  std::error_code ignored;
  for (const auto& entry :
       std::filesystem::directory_iterator(run_dir / kCheckpointsFolder, ignored)) {
    add_checkpoint(entry.path());
  }
}

// By name, because a checkpoint's folder is also the default place of its export.
void OutputCheck::add_checkpoint(const std::filesystem::path& folder) {
  for (const char* name : {kManifestFile, kTensorsFile, kReplicaTensorsFile, kUserTensorsFile,
                           kDataTensorsFile, kSliceTablesFile, "replicas.json"}) {
    inputs_.file(folder / name);
  }
  std::error_code ignored;
  for (const auto& entry : std::filesystem::directory_iterator(folder, ignored)) {
    if (is_part_file_name(entry.path().filename().string())) {
      inputs_.file(entry.path());
    }
  }
}

void OutputCheck::check(const std::string& output) const {
  inputs_.protect_files(output);
  std::error_code ignored;
  const std::filesystem::path file = std::filesystem::canonical(output, ignored);
  const bool is_loose_image =
      !has_label_table_ && has_suffix(file.string(), ".png") &&
      std::filesystem::equivalent(file.parent_path(), inputs_.data_folder(), ignored);
  if (std::filesystem::is_regular_file(file, ignored) && !is_loose_image &&
      !is_earlier_output(file)) {
    inputs_.protect_data_folders(output);
  }
}

}  // namespace millrace::internal
