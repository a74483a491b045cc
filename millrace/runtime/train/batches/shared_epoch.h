// SharedEpoch: the steps of a stream in every process, until its epoch ends or it pauses.
//
// A step's batch consists of the processes' shards, in process order. All processes read one if the
// stream has a ShardReader; otherwise process 0's shard is the whole batch. They agree on each step
// through process 0 (step_header.h), a few steps ahead of the ranks, and then only the rows that
// another process runs move (row_exchange.h). An epoch lasts until every process's data has ended.
// No row moves if every process has read a copy of process 0's whole batch, as checksums show.
//
// Each process makes the same calls, from the thread that calls the trainer.
#pragma once

#include <deque>
#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "millrace/runtime/train/batches/row_exchange.h"
#include "millrace/runtime/train/forward_batches.h"
#include "millrace/runtime/train/loop/active_run.h"

namespace millrace {

class SharedEpoch final : public StepSource {
 public:
  using CheckSettings = std::function<void(const std::vector<OptimizerSettings>&)>;
  // An evaluation may run in the middle of a training epoch. Its steps are microbatches.
  enum class Use { kTraining, kEvaluation };

  // Collective. The stream and the run outlive this. Training needs `check`, which sees each
  // step's settings in process 0.
  SharedEpoch(BatchStream& stream, const ActiveRun& active, Use use, CheckSettings check = {});

  int64_t length() const { return length_; }  // see BatchStream
  // Collective. Without it, the stream continues after a pause.
  void begin(int64_t epoch, int64_t skipped);
  // Collective. Runs `use_steps`, and leaves no message on its way. An exception from the stream or
  // a bad batch ends the epoch, and is thrown here as a RecoverableError.
  void read(const std::function<void()>& use_steps);

  bool ready(double timeout_s) override;
  std::optional<SourcedStep> next() override;

 private:
  bool leads() const { return world_ == nullptr || world_->leads(); }
  bool is_sharded() const { return shards_ != nullptr && shards_->epoch_state.has_value(); }
  bool is_copied() const { return shards_ != nullptr && shards_->copies.is_active; }
  bool all_read() const { return is_sharded() || is_copied(); }
  bool is_asynchronous() const {
    return active_.session().has_flush() && !active_.session().can_pause();
  }
  const Model& model() const;
  bool needs_whole_batches() const;
  bool reads_by_index(int64_t epoch);
  void begin_copies(int64_t epoch, int64_t skipped);
  void attempt(const std::function<void()>& work);
  std::optional<StepInput> read_whole();
  StepHeader describe_whole();
  ShardHeader read_shard();
  ShardHeader read_copy();
  void compare_copies();
  StepHeader decide();
  std::optional<StepHeader> lead(double timeout_s);
  std::optional<StepHeader> follow(double timeout_s);
  void add_steps(const StepHeader& header);
  void finish();

  BatchStream& stream_;
  ShardReader* shards_;  // may be null
  const ActiveRun& active_;
  World* world_;  // null for one process
  Use use_;
  CheckSettings check_;
  std::unique_ptr<BatchStream> checked_;
  MicrobatchStream microbatches_;  // of that, for an evaluation
  int64_t length_;
  bool is_local_ = false;
  std::optional<BatchChannel> headers_;
  std::optional<RowExchange> rows_;

  // Of the step that is being agreed on.
  Batch own_;
  StepHeader decided_;                      // in process 0
  std::vector<ShardHeader> shard_headers_;  // in process 0, by process
  int num_headers_ = 0;                     // this process's own comes first

  std::deque<SourcedStep> agreed_;
  bool ended_ = false;
  std::exception_ptr failure_;  // in process 0
};

}  // namespace millrace
