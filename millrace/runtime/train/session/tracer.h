// Tracer: what a session's ranks recorded, joined over ranks and processes. Used from the session's
// thread.
#pragma once

#include <cstdint>
#include <optional>

#include "millrace/core/trace.h"
#include "millrace/runtime/train/session/local_ranks.h"

namespace millrace {

class Tracer {
 public:
  explicit Tracer(const LocalRanks& ranks) : ranks_(ranks) {}

  // Of everything trained so far. Collective; only process 0 gets all ranks. Of emulated devices,
  // in their own seconds.
  Trace trace() const;
  // Of some of its steps, each rank's times a step (num_steps 1): Recorder::recent_steps() of all
  // ranks of this process, once they have done them. Also from a hook of train().
  std::optional<Trace> recent_steps() const;
  // Of all processes' ranks; between calls of train(), in every process.
  std::optional<Trace> all_recent_steps() const;
  // Which steps these are next, as Recorder::look_anew() takes it. Between calls of train().
  void look_anew(int64_t skipped, int64_t until);

 private:
  const LocalRanks& ranks_;
};

}  // namespace millrace
