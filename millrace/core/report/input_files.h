// The files that a command reads, so that its output replaces none of them. This is the one list
// of a run folder's files and of the files that run.toml can name.
//
// If a method's dataset also reads files beside data.path that no key names, its method.def has
// DATA_FILES("dataset", "suffix", ...).
#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "millrace/base/document.h"

namespace millrace {

// Without the model and the checkpoints, which are folders.
std::vector<std::string> run_folder_files(const std::filesystem::path& dir);

// An empty table if the file cannot be parsed; the command reports that. A pipe is not opened,
// because it can be read only once.
Document peek_document(const std::string& path);

// Each method adds an input, with the files that it names in turn.
class InputFiles {
 public:
  InputFiles& file(const std::string& path);
  // A run folder, or a file that is given in its place.
  InputFiles& run(const std::string& path);
  InputFiles& run_without_checkpoints(const std::filesystem::path& dir);
  InputFiles& model(const std::string& folder);
  // A safetensors file, an index of shards, or a folder of either.
  InputFiles& weights(const std::string& path);
  InputFiles& schedule(const std::string& name);
  InputFiles& plan(const std::string& path);
  InputFiles& config(const Value& root);

  // Both throw Error(kInvalidArgument) if `output` is an input, under any name. Data folders are
  // checked apart, because one such as "." may also hold the command's earlier output.
  void protect_files(const std::string& output) const;
  void protect_data_folders(const std::string& output) const;

  // data.path, or the folder that holds it.
  const std::filesystem::path& data_folder() const { return data_folder_; }

 private:
  void dataset(const Value& data);

  std::vector<std::string> files_;
  std::vector<std::string> data_;  // folders, and the files that a dataset finds in its folder
  std::vector<std::string> weight_folders_;
  std::filesystem::path data_folder_;
};

}  // namespace millrace
