// Lowers a segment of any length in bounded time and memory. Once the pipeline is full, a schedule
// without a flush is periodic. So only a short segment is lowered, and the interpreter runs one
// period from its middle as often as the real segment is longer. The resulting actions are exactly
// those of lower() for the whole segment.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "millrace/core/plan.h"
#include "millrace/core/schedule.h"
#include "millrace/planning/schedule/transfer_order.h"

namespace millrace {

// Maps a segment's microbatches or weight versions to those in its lowered lists, where the numbers
// [first, first + length) stand for themselves and for `repeats` more periods.
struct Repetition {
  int64_t first = 0;
  int64_t length = 1;
  int64_t repeats = 0;

  // By how much a number of the segment exceeds its number in the lists.
  int64_t shift(int64_t number) const {
    return number < first ? 0 : std::min((number - first) / length, repeats) * length;
  }
};

// The part of a lowered schedule that repeats. With a flush that is all of it, without end.
struct SteadyState {
  // Indices [begin, end) of a rank's list.
  struct Span {
    std::size_t begin = 0;
    std::size_t end = 0;
  };

  Repetition microbatches{};
  std::vector<Repetition> versions{};  // by stage; of the versions that STEPs make
  std::vector<Span> periods{};         // by rank

  // `action` of the lists, `count` periods later.
  Action advanced(Action action, int64_t count) const;
};

// The steady state of lists that hold their whole segment, or with a flush one step of it.
SteadyState plain_steady_state(const LoweredSchedule& lowered);

struct LoweredSegment {
  LoweredSchedule lowered;
  SteadyState steady;
  TransferOrder transfers{};
};

// Takes the arguments of lower(), and throws what it throws.
LoweredSegment lower_segment(const Schedule& schedule, const Plan& plan, int64_t num_steps,
                             const std::vector<StageLink>& links, bool clips = false);

}  // namespace millrace
