// Reads checkpoints of every version (docs/checkpoints.md). Errors name the file.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <vector>

#include "millrace/core/checkpoint.h"
#include "millrace/core/shard_range.h"
#include "millrace/runtime/checkpoint/named_tensor.h"
#include "millrace/runtime/checkpoint/safetensors.h"

namespace millrace {

inline constexpr const char* kManifestFile = "manifest.json";
inline constexpr const char* kTensorsFile = "tensors.safetensors";
inline constexpr const char* kReplicaTensorsFile = "replicas.safetensors";
inline constexpr const char* kUserTensorsFile = "user.safetensors";
inline constexpr const char* kDataTensorsFile = "data.safetensors";  // Model::data_tensors
inline constexpr const char* kLatestFile = "latest";  // beside the checkpoints; names the newest

// Keys of the manifest's identity: the text of the caller's state, and its tensors' checksum.
inline constexpr const char* kUserTextKey = "run.user_text";
inline constexpr const char* kUserChecksumKey = "run.user_crc32";
// Likewise: the result of describe_dataset(), and the checksum of Model::data_tensors.
inline constexpr const char* kPreprocessingKey = "run.preprocessing";
inline constexpr const char* kDataChecksumKey = "run.data_crc32";

// Empty if the dataset has no preprocessor, or an earlier release stored the run.
std::string recorded_preprocessing(const RunIdentity& identity);

// The checkpoint that a path means: a checkpoint itself, or the latest one of a `checkpoints`
// folder or a run folder.
std::optional<std::string> find_checkpoint(const std::string& path);
// The same, but throws Error(kBadFile) if there is none.
std::string resolve_checkpoint(const std::string& path);

// Keeps the files open, so that the checkpoint may be deleted meanwhile. If there are more than
// kMostOpenFiles, each is opened and checked only when it is needed.
class CheckpointReader {
 public:
  static constexpr std::size_t kMostOpenFiles = 128;

  // Checks that the files hold the tensors of the manifest, and no others. Reads none of them.
  // With slice tables, it checks only that the files exist.
  explicit CheckpointReader(const std::string& path);

  const CheckpointManifest& manifest() const { return manifest_; }
  // A tensor of the manifest, also a replica's or by an alias. Verifies its checksum. With
  // `ranges` of its flattened elements, reads only the slices that hold these, and leaves the other
  // elements uninitialized.
  at::Tensor read(const std::string& name, const std::vector<StridedRange>& ranges = {});
  // Those of the caller's state, if it saved any.
  std::vector<NamedTensor> read_user_tensors();
  std::vector<NamedTensor> read_data_tensors();

 private:
  std::vector<NamedTensor> read_extra_file(const char* name, const char* checksum_key);
  SafetensorsFile& open(const std::string& file);
  void add_replicas_of_version_1();
  void add(const TensorEntry& entry, const char* file);
  std::vector<TensorSlice> slices_of(const TensorEntry& entry);
  void read_slice(const TensorSlice& slice, const at::Tensor& target);

  std::string path_;
  CheckpointManifest manifest_;
  std::map<std::string, SafetensorsFile> files_;
  std::optional<SafetensorsFile> tables_;       // see slice_tables.h
  std::map<std::string, TensorEntry> entries_;  // a tensor that is stored whole has one slice here
  std::map<std::string, std::vector<TensorEntry>> expected_;  // by file: its slices, named by key
};

struct LoadedCheckpoint {
  CheckpointManifest manifest;
  std::vector<NamedTensor> tensors;  // those of manifest.tensors
};
LoadedCheckpoint read_checkpoint(const std::string& path);

}  // namespace millrace
