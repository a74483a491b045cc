// Recorder: one rank's measured events and totals, in bounded memory. The totals cover the whole
// run; of the events, the first and the latest are kept. One object a rank, used from that rank's
// thread; read after the rank is done, but for recent_steps().
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <vector>

#include "millrace/core/trace.h"
#include "millrace/model/device/clock.h"
#include "millrace/runtime/stage/event_window.h"
#include "millrace/runtime/stage/update_times.h"

namespace millrace {

// What one rank did in a step, on average over those that recent_steps() covers.
struct RankSteps {
  RankTrace times;                  // seconds a step; no events
  std::vector<UpdateTime> updates;  // and the one before them

  double step_s() const { return step_s_of(updates); }
};

class Recorder {
 public:
  // Until here a run is new to allocator, caches and files; by here its times are known.
  static constexpr int64_t kWarmSteps = 5;
  static constexpr int64_t kFirstSteps = 20;

  // `origin_s`: monotonic_s() at the trace's start, the same on every rank of a process.
  Recorder(int rank, std::vector<int> stages, double origin_s, std::size_t max_events);

  // Between these, callers give the times at which the host queued an action. What is recorded, a
  // little later, is when this thread's stream ran it. The stream must be idle at both ends.
  // Repeated calls, and those on the CPU, do nothing.
  void begin_device_timing(c10::Device device);
  void end_device_timing();

  // Microbatches are numbered from 0 in each segment. So a STEP of the rank's first stage begins a
  // segment if its microbatches do not come after those of the previous one.
  void add(const Action& action, double start_s, double end_s, double wait_s, int64_t bytes);

  // A reduction that went on beside the rank's actions.
  void add_beside(const Action& action, double start_s, double end_s, double wait_s, int64_t bytes);

  // Marks the end of an update that applies `num_steps` steps, for step times.
  void step_done(double end_s, int64_t num_steps);

  // Of the steps that are looked at: those after kWarmSteps up to kFirstSteps, then as look_anew()
  // says. Nothing before the rank has done them. From any thread, also while the rank works.
  std::optional<RankSteps> recent_steps() const;
  // Forgets those and looks at the steps after the next `skipped`, at least 1, up to the next
  // `until`. Between two segments, while the rank does not work.
  void look_anew(int64_t skipped, int64_t until);

  // The steps whose events fit into `max_events`.
  TraceExtent extent(std::size_t max_events) const;
  RankTrace trace(const TraceExtent& extent) const;

  const std::vector<int>& stages() const { return totals_.stages; }
  int64_t steps_done() const { return steps_done_; }
  const std::vector<UpdateTime>& updates() const { return sample_.updates(); }
  // Of the first event and the last, since the trace's start.
  std::optional<double> first_start_s() const { return first_start_s_; }
  double last_end_s() const { return last_end_s_; }

 private:
  void add_event(const Action& action, double start_s, double end_s, double wait_s, int64_t bytes);
  void add_update(double end_s, int64_t num_steps);
  void update_recent_steps(const UpdateTime& update);

  std::optional<DeviceClock> clock_;
  double device_end_s_ = 0;  // of the last action that it timed
  RankTrace totals_;         // without events
  EventWindow events_;
  UpdateSample sample_;
  std::optional<double> first_start_s_;
  double last_end_s_ = 0;
  int64_t steps_done_ = 0;
  int64_t updates_done_ = 0;
  int64_t event_step_ = 0;                // steps before the one that events are recorded for
  std::optional<double> update_start_s_;  // of the update in progress
  int64_t segment_ = 0;
  int64_t last_updated_ = kNone;  // first microbatch of the last update
  // Steps done when a look begins and ends.
  int64_t look_from_ = kWarmSteps;
  int64_t look_to_ = kFirstSteps;
  int64_t warm_steps_ = 0;  // done when `warm_` was noted, at least look_from_; 0: not yet
  RankTrace warm_;          // totals then
  RankSteps recent_;        // not written while has_recent_ is set
  std::atomic<bool> has_recent_{false};
};

// A rank's share of kMaxTraceEvents.
std::size_t trace_events_per_rank(int num_ranks);

// The steps that all of these ranks can show with `max_events` each.
TraceExtent common_extent(const std::vector<const Recorder*>& recorders, std::size_t max_events);

// Joins the ranks' records. step_s is step_s_of() the first stage's updates, each of which ends
// with the last of the stage's replicas; where they made unequal ones, the first replica's count.
Trace join_traces(const std::vector<const Recorder*>& recorders, const TraceExtent& extent);

// One trace of what several processes measured, each its own ranks, from one origin. Steps are
// those of the process that holds the first stage.
Trace merge_traces(const std::vector<Trace>& parts);

}  // namespace millrace
