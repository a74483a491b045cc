// Writes a model's weights under the names of public_state(), tensor by tensor: as one safetensors
// file, or as shards with an index in the layout of Hugging Face Transformers.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/file_writer.h"
#include "millrace/core/checkpoint.h"
#include "millrace/model/model.h"

namespace millrace {

struct ExportedFiles {
  std::string path;  // the file, or the index of the shards
  int64_t tensors = 0;
  int64_t bytes = 0;   // of all safetensors files
  int64_t shards = 0;  // 0: one file without an index
};

// The parameters and buffers that an export needs, by checkpoint name, in the order of the files.
std::vector<std::string> export_order(const Model& model);

// Throws kNoSpace or kBadFile, and kUnsupported for a dtype that the format lacks. An earlier
// export stays intact until commit(). Shards replace and remove only what an export wrote: the
// constructor throws kInvalidArgument if other weights have one of their names, or that of the
// single file.
class WeightsExporter {
 public:
  // Writes shards if `path` is a folder or ends in '/', or if `max_shard_bytes` is above 0
  // (default: 5 GB). They are named after `path` if that ends in ".safetensors", and are otherwise
  // inside it. A tensor above the limit gets a shard of its own. `preprocessing`, unless empty,
  // goes into the metadata of every file.
  WeightsExporter(const Model& model, const std::string& path, int64_t max_shard_bytes,
                  std::string preprocessing = "");
  ~WeightsExporter();  // removes what was not committed
  WeightsExporter(const WeightsExporter&) = delete;
  WeightsExporter& operator=(const WeightsExporter&) = delete;

  // The files that commit() writes or removes.
  std::vector<std::filesystem::path> affected_files() const;

  // The next tensor of export_order().
  void write(const at::Tensor& tensor);
  ExportedFiles commit();

  // A tensor of the files. Those of one source are adjacent.
  struct Item {
    TensorEntry entry;
    std::string source;   // its checkpoint name; empty for a constant
    at::Tensor constant;  // a converted model's frozen weight, or one of Model::data_tensors
    std::size_t file = 0;
  };

 private:
  void assign_shards(int64_t max_shard_bytes);
  void reject_other_weights() const;
  void append(const at::Tensor& tensor);
  void append_constants();
  void start_file();
  std::string write_index() const;
  std::vector<std::filesystem::path> outdated_files() const;

  std::vector<Item> items_;
  std::filesystem::path whole_;  // the single file, or the name that the shards' are made from
  std::string preprocessing_;
  bool sharded_;
  std::vector<std::filesystem::path> files_;
  std::optional<FileWriter> file_;
  std::size_t num_started_ = 0;  // files
  std::size_t next_ = 0;         // item
  int64_t bytes_ = 0;
};

}  // namespace millrace
