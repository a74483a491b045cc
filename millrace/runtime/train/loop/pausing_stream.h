// PausingStream: a stream with batches that the workers' current graphs do not accept.
#pragma once

#include "millrace/data/stream.h"
#include "millrace/model/loss.h"
#include "millrace/runtime/train/batches/shard_reader.h"

namespace millrace {

// next() returns nothing before such a batch, and the pipeline drains.
class PausingStream : public BatchStream {
 public:
  // Called after that, in process 0. It may call the trainer as a callback does, to set other
  // graphs. Returns false if the epoch has ended.
  virtual bool proceed() = 0;
  // Of the batches since begin() that proceed() has evaluated without the workers.
  virtual LossSums own_sums() const = 0;
  // Null if only process 0 can read the stream.
  virtual ShardReader* shard_reader() = 0;
};

inline ShardReader* shard_reader_of(BatchStream& stream) {
  auto* pausing = dynamic_cast<PausingStream*>(&stream);
  return pausing == nullptr ? nullptr : pausing->shard_reader();
}

}  // namespace millrace
