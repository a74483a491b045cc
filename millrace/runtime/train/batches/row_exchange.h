// RowExchange: moves a step's rows from the processes that have read them to those that run them.
// All stages of a microbatch therefore see the same tensors, even if reading draws random numbers.
//
// The stream's thread sends. There is no thread to receive: a rank that lacks rows does that.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <tuple>

#include "millrace/runtime/train/batches/batch_channel.h"
#include "millrace/runtime/train/batches/step_header.h"
#include "millrace/runtime/worker/feed/step_source.h"

namespace millrace {

class RowExchange {
 public:
  // The world outlives it.
  RowExchange(World& world, uint16_t lane);

  // The next step's batch, which must not outlive this. Every process adds the same headers, and
  // drops the results in that order. `own` is its shard, if it has one.
  std::shared_ptr<StepBatch> add_step(const StepHeader& header, const Batch& own,
                                      const Model& model);
  // Collective, between segments: see BatchChannel.
  void drain() { channel_.drain(); }

 private:
  class SpreadBatch;
  using RowsKey = std::tuple<int64_t, int64_t, int64_t>;  // step, first row, number of rows

  void send(int process, const RowsKey& key, const std::string& bytes);
  Tensors receive(const RowsKey& key);
  void forget_through(int64_t step);

  World& world_;
  BatchChannel channel_;
  int64_t num_steps_ = 0;

  std::mutex mutex_;
  std::condition_variable received_;
  bool is_receiving_ = false;
  std::map<RowsKey, Tensors> arrived_;
};

}  // namespace millrace
