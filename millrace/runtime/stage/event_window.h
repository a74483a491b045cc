// The first and the latest trace events of one rank, in bounded memory.
#pragma once

#include <cstddef>
#include <cstdint>
#include <limits>
#include <vector>

#include "millrace/core/trace.h"

namespace millrace {

// Which steps of a run its trace holds. All ranks use one extent, so that they show the same steps.
struct TraceExtent {
  std::size_t max_events = kMaxTraceEvents;  // of each rank
  bool complete = true;                      // all events fit
  // Otherwise, the number of whole steps that fit at either end. 0: only a part of one.
  int64_t first_steps = std::numeric_limits<int64_t>::max();
  int64_t last_steps = std::numeric_limits<int64_t>::max();

  // Reduces this extent to the steps that `other` holds too.
  void intersect(const TraceExtent& other);
};

// A quarter of the capacity holds the first events. The rest is a ring buffer of the latest.
class EventWindow {
 public:
  explicit EventWindow(std::size_t capacity);

  // `step`: the number of steps before the event's own. `beside`: see RankTrace::beside.
  void add(const TraceEvent& event, int64_t step, bool beside);

  // What fits into `max_events`, of a rank that has done `num_steps`.
  TraceExtent extent(std::size_t max_events, int64_t num_steps) const;

  // Sets the events and the gap of `rank`.
  void copy_to(RankTrace& rank, const TraceExtent& extent, int64_t num_steps) const;

 private:
  struct Entry {
    TraceEvent event;
    int64_t step = 0;
    bool begins_step = false;
    bool beside = false;
  };
  // The entries before `head_end` and those from `tail_begin` on are within a limit.
  struct Bounds {
    bool complete = true;
    std::size_t head_end = 0;
    std::size_t tail_begin = 0;
  };

  Bounds bounds(std::size_t max_events) const;
  const Entry& at(std::size_t index) const;  // in the order of recording

  std::size_t capacity_;
  std::vector<Entry> entries_;
  std::size_t num_overwritten_ = 0;
  int64_t last_step_ = -1;
};

}  // namespace millrace
