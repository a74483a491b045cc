#include "millrace/core/report/input_files.h"

#include <algorithm>
#include <map>
#include <set>
#include <system_error>

#include "millrace/base/error.h"
#include "millrace/base/paths.h"
#include "millrace/core/report/run_folder.h"

namespace millrace {
namespace {

namespace fs = std::filesystem;

constexpr const char* kSourcesFile = "sources.json";  // of a run from Python: its weights' paths

std::string named_path(const Value* table, const char* key) {
  const Value* value = table == nullptr ? nullptr : table->find(key);
  return value == nullptr ? "" : value->string;
}

void add_files_in(const fs::path& folder, const std::vector<std::string>& suffixes,
                  std::vector<std::string>& paths) {
  std::error_code ignored;
  for (const fs::directory_entry& entry : fs::directory_iterator(folder, ignored)) {
    const std::string path = entry.path();
    if (std::ranges::any_of(suffixes,
                            [&](const auto& suffix) { return has_suffix(path, suffix); })) {
      paths.push_back(path);
    }
  }
}

}  // namespace

std::vector<std::string> run_folder_files(const fs::path& dir) {
  std::vector<std::string> files;
  for (const char* name :
       {kConfigFile, kProfileFile, kClusterFile, kPlanFile, kPlanTextFile, kPredictionFile,
        kTraceFile, kPerfettoFile, kMetricsFile, kCountersFile, kReportFile, "run.json"}) {
    files.push_back(dir / name);
  }
  return files;
}

Document peek_document(const std::string& path) {
  try {
    std::error_code ignored;
    return fs::is_regular_file(path, ignored) ? read_document(path) : Document{path, Value::map()};
  } catch (const Error&) {
    return Document{path, Value::map()};
  }
}

InputFiles& InputFiles::file(const std::string& path) {
  std::error_code ignored;
  (fs::is_directory(path, ignored) ? data_ : files_).push_back(path);
  return *this;
}

InputFiles& InputFiles::run(const std::string& path) {
  std::error_code ignored;
  if (!fs::is_directory(path, ignored)) {
    return file(path);
  }
  files_.push_back(fs::path(path) / kCheckpointsFolder);
  return run_without_checkpoints(path);
}

InputFiles& InputFiles::run_without_checkpoints(const fs::path& dir) {
  for (const std::string& name : run_folder_files(dir)) {
    files_.push_back(name);
  }
  files_.push_back(dir / kModelFolder);
  files_.push_back(dir / kSourcesFile);
  // Nothing else reads this file, so damage to it must be reported here.
  std::error_code ignored;
  const Document sources = fs::is_regular_file(dir / kSourcesFile, ignored)
                               ? read_document(dir / kSourcesFile)
                               : Document();
  if (const Value* paths = sources.root.find("weights")) {
    for (const Value& path : paths->array) {
      weights(path.string);
    }
  }
  return *this;
}

InputFiles& InputFiles::model(const std::string& folder) {
  if (folder.empty()) {
    return *this;
  }
  for (const char* name : {"model.json", "evaluate.json", "predict.json", "weights.safetensors"}) {
    file(fs::path(folder) / name);
  }
  return file(folder);
}

InputFiles& InputFiles::weights(const std::string& path) {
  std::error_code ignored;
  std::vector<std::string> found;
  if (fs::is_directory(path, ignored)) {
    weight_folders_.push_back(path);
    add_files_in(path, {".safetensors", ".safetensors.index.json"}, found);
  } else {
    found.push_back(path);
  }
  std::set<std::string> all(found.begin(), found.end());
  for (const std::string& name : found) {
    const Document index = peek_document(has_suffix(name, ".json") ? name : "");
    if (const Value* tensors = index.root.find("weight_map")) {
      for (const auto& [tensor, shard] : tensors->object) {
        all.insert(fs::path(name).parent_path() / shard.string);
      }
    }
  }
  files_.insert(files_.end(), all.begin(), all.end());
  return file(path);
}

InputFiles& InputFiles::schedule(const std::string& name) {
  return has_suffix(name, ".sched") ? file(name) : *this;
}

InputFiles& InputFiles::plan(const std::string& path) {
  const Document document = peek_document(path);
  return file(path).schedule(named_path(&document.root, "schedule"));
}

InputFiles& InputFiles::config(const Value& root) {
  if (const Value* data = root.find("data")) {
    dataset(*data);
  }
  const Value* parallel = root.find("parallel");
  return model(named_path(root.find("model"), "path"))
      .plan(named_path(parallel, "plan"))
      .schedule(named_path(parallel, "schedule"))
      .file(named_path(parallel, "cluster"))
      .weights(named_path(root.find("train"), "init_weights"))
      .file(named_path(root.find("emulate"), "profile"));
}

// Its other files are named relative to its path, or found beside it.
void InputFiles::dataset(const Value& data) {
  std::error_code ignored;
  const fs::path path = fs::absolute(named_path(&data, "path"), ignored);
  data_folder_ = fs::is_directory(path, ignored) ? path : path.parent_path();
  for (const auto& [key, value] : data.object) {
    if (key != "name" && !value.string.empty()) {
      file(value.string).file(data_folder_ / value.string);
    }
  }
  static const std::map<std::string, std::vector<std::string>> suffixes = {
#define DATA_FILES(name, ...) {name, std::initializer_list<std::string>{__VA_ARGS__}},
#include "millrace/methods/registered.def"
#undef DATA_FILES
  };
  if (const auto found = suffixes.find(named_path(&data, "name")); found != suffixes.end()) {
    add_files_in(data_folder_, found->second, data_);
  }
}

void InputFiles::protect_files(const std::string& output) const {
  check_not_an_input(output, files_);
  // Readers of a folder of weights prefer these names to its other files.
  std::error_code ignored;
  const fs::path path = fs::absolute(output, ignored);
  if (path.filename() != "model.safetensors" && path.filename() != "model.safetensors.index.json") {
    return;
  }
  for (const std::string& folder : weight_folders_) {
    if (fs::equivalent(path.parent_path(), folder, ignored)) {
      throw Error(ErrorCode::kInvalidArgument, "the output would be read instead of the input " +
                                                   folder + "; choose another folder")
          .in_file(output);
    }
  }
}

void InputFiles::protect_data_folders(const std::string& output) const {
  check_not_an_input(output, data_);
}

}  // namespace millrace
