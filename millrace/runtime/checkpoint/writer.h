// Writes a checkpoint tensor by tensor into a hidden folder and then renames that, so that a kill
// or a full disk never leaves half of one.
#pragma once

#include <ATen/core/Tensor.h>

#include <filesystem>
#include <functional>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "millrace/core/checkpoint.h"
#include "millrace/runtime/checkpoint/safetensors.h"

namespace millrace {

using ManifestEdit = std::function<void(CheckpointManifest&)>;

// One writer at a time per folder. Throws kNoSpace or kBadFile; earlier checkpoints stay intact.
class CheckpointWriter {
 public:
  // `manifest` lists the tensors. Either write() gets them all, or they are all in slices, whose
  // files others put into the hidden folder. `keep`: see commit().
  CheckpointWriter(const std::string& dir, CheckpointManifest manifest, int64_t keep);
  ~CheckpointWriter();  // removes what was not committed
  CheckpointWriter(const CheckpointWriter&) = delete;
  CheckpointWriter& operator=(const CheckpointWriter&) = delete;

  // The checkpoint after commit(), and its folder until then, whose name is random.
  std::string path() const { return dir_ / name_; }
  std::string hidden_path() const { return aside_; }

  // Changes the manifest, also after commit(). Another thread may call it meanwhile, if it leaves
  // the lists of tensors alone.
  void edit(const ManifestEdit& change);

  // The next of the manifest's `tensors`, and after those the next of its `replica_tensors`.
  void write(const at::Tensor& tensor);
  // The tensors of the caller's state, at most once.
  void write_user_tensors(const std::map<std::string, at::Tensor>& tensors);
  // Model::data_tensors, at most once.
  void write_data_tensors(const std::map<std::string, at::Tensor>& tensors);

  // Makes it `dir`/step-NNNNNNNN, points `dir`/latest at it, and returns its path. Then `dir` holds
  // the `keep` checkpoints that were written last (0: all), and the last finite one.
  std::string commit(bool finite);

 private:
  void write_extra_file(const char* file_name, const char* checksum_key,
                        const std::map<std::string, at::Tensor>& tensors);
  void start_file(const char* name, const std::vector<TensorEntry>& tensors);

  std::filesystem::path dir_;
  CheckpointManifest manifest_;
  int64_t keep_;
  std::string name_;
  std::filesystem::path aside_;
  std::optional<SafetensorsWriter> file_;
  std::size_t written_ = 0;
  std::mutex manifest_mutex_;
  bool in_place_ = false;  // guarded by it
};

// Changes the manifest of the checkpoint at `path`, atomically.
void edit_manifest(const std::string& path, const ManifestEdit& edit);

}  // namespace millrace
