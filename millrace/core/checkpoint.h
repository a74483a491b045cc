// The manifest of a saved training state (docs/checkpoints.md). Tensors are keyed by name, not by
// stage or rank. The `checkpoint` folder reads and writes them; this header needs no libtorch.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/core/precision.h"

namespace millrace {

// A rectangular block of a tensor, stored as the tensor `key` of a file beside the manifest.
struct TensorSlice {
  std::string file;
  std::string key;
  std::vector<int64_t> offsets;
  std::vector<int64_t> shape;
  uint32_t crc32 = 0;
  bool operator==(const TensorSlice&) const = default;
};

inline constexpr std::size_t kMaxTensorSlices = 16384;  // all pairs are checked for overlap

// Whether two slices of one tensor have an element in common.
bool slices_overlap(const TensorSlice& a, const TensorSlice& b);

struct TensorEntry {
  std::string name;  // "conv1.weight"; optimizer state: "conv1.weight/velocity"
  std::string layer;
  std::string dtype;  // PyTorch's name: "float32", "int64", "bool", ...
  std::vector<int64_t> shape;
  uint32_t crc32 = 0;  // of the tensor's bytes or of its slice table; unused with `slices`
  std::vector<TensorSlice> slices{};  // they cover the tensor exactly; empty: stored whole
  bool operator==(const TensorEntry&) const = default;
};

// Why the tensor's slices do not cover it exactly; empty if they do.
std::string why_not_covered(const TensorEntry& tensor);

// What makes a run this run: settings such as "train.lr", and digests such as "data.train".
struct RunIdentity {
  std::map<std::string, std::string> values;
  std::vector<std::string> classes;  // their names; empty if they are only numbers
  bool operator==(const RunIdentity&) const = default;
};

struct CheckpointManifest {
  std::string model;
  int64_t step = 0;   // updates done since the beginning
  int64_t epoch = 0;  // where the next sample comes from
  int64_t step_in_epoch = 0;
  int64_t batch = 0;
  int64_t samples = 0;  // size of the dataset it was trained on
  uint64_t seed = 0;    // all random draws are counter-based, so seed and step are the RNG state
  std::string optimizer;
  std::vector<TensorEntry> tensors;

  // Version 1 has none of the following.
  int version = 2;
  bool finite = true;  // whether the weights and the optimizer's state are
  RunIdentity identity{};
  std::map<std::string, std::string> aliases{};  // further names of tied tensors, and their entries
  std::optional<LossScale> loss_scale{};
  std::string stream_state{};  // BatchStream::state()
  // What replicas have of their own, which only a run of this rule and layout can load.
  Value replica_layout{};
  std::vector<TensorEntry> replica_tensors{};
  // If not 0, all tensors are in slices in so many files, and slice tables list those.
  int64_t num_parts = 0;
  bool operator==(const CheckpointManifest&) const = default;
};

CheckpointManifest manifest_from(const Document& document);
Value to_value(const CheckpointManifest& manifest);

RunIdentity identity_from(Reader& reader);
Value to_value(const RunIdentity& identity);
TensorEntry tensor_entry_from(Reader& reader);
Value to_value(const TensorEntry& tensor);

}  // namespace millrace
