// StepSource: where a StreamFeed gets its steps. A step's rows may be in other processes.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "millrace/data/stream.h"
#include "millrace/model/model.h"
#include "millrace/planning/schedule/steady_state.h"

namespace millrace {

// The ranks that run a microbatch, in any stage. None if it lies beyond the segment.
using MicrobatchRanks = std::function<std::vector<int>(int64_t microbatch)>;

// `repetition`: that of the schedule's microbatches.
MicrobatchRanks microbatch_ranks(const LoweredSchedule& lowered, const Repetition& repetition = {});

// One step's global batch. Its const methods are thread-safe.
class StepBatch {
 public:
  virtual ~StepBatch() = default;

  virtual int64_t samples() const = 0;
  // The same in all processes; empty for an even split. `balances_rows`: see balanced_sizes().
  virtual std::vector<int64_t> part_sizes(const Model& model, int64_t parts,
                                          bool balances_rows) const = 0;
  // Sends the rows that this process has read to the ranks of their parts, which count from 0.
  virtual void send_rows(const std::vector<int64_t>& /*sizes*/, const MicrobatchRanks& /*ranks*/) {}
  // As microbatch_of(), for a part that a rank of this process runs. Waits for its rows.
  virtual Batch microbatch(const Model& model, int64_t first, int64_t count) const = 0;
};

struct SourcedStep {
  std::shared_ptr<StepBatch> batch;  // ranks use it without the feed's lock
  std::vector<OptimizerSettings> groups{};
};

// A step whose whole batch is in this process; nothing for nothing.
std::optional<SourcedStep> whole_step(std::optional<StepInput> input);

// Its methods mean what BatchStream's do.
class StepSource {
 public:
  virtual ~StepSource() = default;
  virtual bool ready(double timeout_s) = 0;
  virtual std::optional<SourcedStep> next() = 0;
};

// The steps of a stream that this process reads whole. The stream outlives it.
class WholeSteps final : public StepSource {
 public:
  explicit WholeSteps(BatchStream& stream) : stream_(stream) {}

  bool ready(double timeout_s) override { return stream_.ready(timeout_s); }
  std::optional<SourcedStep> next() override { return whole_step(stream_.next()); }

 private:
  BatchStream& stream_;
};

}  // namespace millrace
