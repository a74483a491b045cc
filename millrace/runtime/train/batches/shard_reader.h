// ShardReader: the side of a stream through which every process reads its own shard of each batch.
// In an evaluation, each shard is a batch of its own. For converted models only.
//
// Its methods do not throw. After a failure they return nothing, and the stream requests a stop.
#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "millrace/data/stream.h"

namespace millrace {

struct BatchShard {
  int64_t samples = 0;           // 0: this process's data has ended
  std::optional<Batch> batch{};  // nothing if it does not have `structure`
  std::string structure{};       // names what the current graphs take, apart from the tensors
};

// A shard for which the workers need other graphs.
struct RejectedShard {
  int process = 0;
  int64_t samples = 0;  // of the batch that it is a part of
};

// What outlasts a pause of the stream.
struct ShardedEpochState {
  std::optional<RejectedShard> rejected{};  // the cause of the pause
  std::set<int> converted{};  // in process 0: whose shards were rejected since the last step
};

// Training data that cannot be divided is read whole by every process. The others' streams get
// process 0's state(), and then yield copies of its batches, or nothing if they cannot.
struct CopiedEpochState {
  bool is_active = false;           // until a copy is missing or differs
  std::optional<StepInput> next{};  // outside process 0; it outlasts a pause
};

class ShardReader {
 public:
  virtual ~ShardReader() = default;

  // Whether the caller gave each process its own data. Otherwise all can read the same by index.
  virtual bool is_local() const = 0;
  // Of data that is not local. Unless it is equal everywhere and not empty, there are no shards.
  virtual std::string digest(int64_t epoch) = 0;

  // These replace BatchStream::begin(). Process 0 leads, and returns each process's `start`.
  virtual std::vector<std::string> lead(int64_t epoch, int64_t skipped, int num_processes) = 0;
  virtual void follow(int64_t epoch, int64_t skipped, const std::string& start) = 0;
  // The next shard, which stays the next until take(). Nothing ends the epoch in all processes.
  virtual std::optional<BatchShard> peek() = 0;
  // Returns the step's StepInput::groups in process 0, even after its own data has ended.
  virtual std::optional<std::vector<OptimizerSettings>> take() = 0;

  // A few samples of the next shard.
  virtual std::string example() = 0;
  // In every process: converts the model for a batch of so many samples like those. In process 0
  // it replaces PausingStream::proceed(), and sets the graphs.
  virtual bool convert(const std::string& example, int64_t samples) = 0;

  // In process 0, for local data: the others' BatchStream::state(), by process, which its own
  // then includes.
  virtual void keep_positions(const std::vector<std::string>& states) = 0;

  // In process 0: only its data is used for the rest of the epoch. `copy_differs`: because another
  // process has read a different batch. Otherwise nothing has compared the processes' batches.
  virtual void report_reading_alone(bool copy_differs) = 0;

  // Kept by SharedEpoch. Nothing in an epoch without shards.
  std::optional<ShardedEpochState> epoch_state;
  CopiedEpochState copies;
};

}  // namespace millrace
