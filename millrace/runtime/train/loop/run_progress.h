// RunProgress: how far a run has come and how long it is, and the learning rates that follow.
#pragma once

#include <cstdint>

#include "millrace/core/lr_schedule.h"
#include "millrace/runtime/train/loop/epoch_target.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace {

class RunProgress {
 public:
  // `run` outlives this, and may be assigned another run.
  explicit RunProgress(const ResolvedRun& run) : run_(run) {}

  const RunPosition& position() const { return position_; }
  void move_to(const RunPosition& position) { position_ = position; }
  void advance(int64_t steps);
  // On streams, a single step is no part of an epoch.
  void count_single_step();
  void end_stream_epoch();

  // When a run begins. A run on streams passes 0, and then the length of each epoch's stream.
  void set_steps_per_epoch(int64_t steps);
  void set_stream_length(int64_t length);
  EpochTarget& target() { return target_; }

  int64_t expected_steps() const { return total_steps_; }  // of the whole run; 0: unknown
  bool reached_last_step() const;
  // Whether fit() would make no step.
  bool is_finished(const EpochStreams* streams) const;
  // Whether something that happens every `epochs` epochs is due now.
  bool is_due(int64_t epochs) const;
  // Throws RecoverableError if the schedule needs the run's length and that is unknown.
  LrSchedule lr_schedule() const;

 private:
  bool streamed() const { return run_.workload->streamed; }

  const ResolvedRun& run_;
  RunPosition position_;
  EpochTarget target_;
  int64_t total_steps_ = 0;
};

}  // namespace millrace
