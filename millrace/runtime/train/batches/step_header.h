// What the processes tell each other about a step before any row moves. Each sends process 0 a
// ShardHeader, and gets the StepHeader back. That is the all-reduce of the loss's denominators.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/model/model.h"
#include "millrace/runtime/train/batches/shard_reader.h"

namespace millrace {

struct ShardHeader {
  int64_t samples = 0;
  std::string structure{};
  std::vector<int64_t> symbols{};  // their values; empty if the graphs do not take the shard
  uint32_t shared_inputs = 0;      // a checksum of the inputs without a batch dimension
  std::string statistics{};        // as tensor_list_bytes()
  // Ends the epoch. An error's to_text(), or empty if the stream reports it.
  std::optional<std::string> failure{};
};

// Consecutive processes whose shards have equally many samples.
struct EqualShards {
  int64_t processes = 0;
  int64_t samples = 0;
};

struct StepHeader {
  std::vector<EqualShards> shards{};  // from process 0; empty if there is no step
  bool can_join = true;               // whether the shards' tensors can be concatenated
  bool needs_whole = false;           // every process gets all rows
  // Of the whole batch. Nothing if those who run a microbatch have all rows.
  std::optional<std::string> statistics{};
  std::vector<int64_t> balanced{};  // its balanced_sizes(), if one process has read it
  std::string groups{};             // as encode_overrides()
  std::optional<RejectedShard> rejected{};

  void append_shard(int64_t samples);
  std::vector<int64_t> samples_by_process() const;  // may omit the last ones, which have none
  bool ends_epoch() const { return shards.empty() || rejected; }
};

std::string header_bytes(ShardHeader header);
std::string header_bytes(StepHeader header);
ShardHeader shard_header_from(const std::string& bytes);
StepHeader step_header_from(const std::string& bytes);

// `model` is the converted one that trains or evaluates; null if there is none yet.
ShardHeader describe_shard(const BatchShard& shard, const Model* model);

// One training step of `parts` microbatches on all shards, unless one is rejected. Throws
// Error(kInvalidArgument) if their shapes differ where they must not.
StepHeader combine_shards(const std::vector<ShardHeader>& shards, const Model& model, int64_t parts,
                          bool needs_whole);
// For an evaluation: the shards that the graphs take, and the first that they do not.
StepHeader accept_shards(const std::vector<ShardHeader>& shards);

// The sizes of `parts` microbatches that each lie within one shard; empty ones come last. Throws
// Error(kInvalidArgument) if there are more shards than that.
std::vector<int64_t> sizes_within_shards(const Model& model, std::vector<int64_t> shards,
                                         int64_t parts);

}  // namespace millrace
