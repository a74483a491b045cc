// Trace: what ran when, on each rank; written alike by the runtime (measured) and the simulator
// (simulated). Read by report and by the prediction table. A plain value.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/core/action.h"

namespace millrace {

// The most events in a measured trace, over all ranks. Its file stays far below the size limit of
// documents.
inline constexpr std::size_t kMaxTraceEvents = 100'000;

// Seconds are since the trace's own start. `wait_s` is the part of [start_s, end_s) spent blocked
// on another rank.
struct TraceEvent {
  Action action;
  double start_s = 0;
  double end_s = 0;
  double wait_s = 0;
  int64_t bytes = 0;  // moved by a send, receive or reduce
  bool operator==(const TraceEvent&) const = default;
};

// Where the middle of a long run is left out of a rank's events. The events after the gap reach to
// the end of the run.
struct TraceGap {
  std::size_t events = 0;  // how many of RankTrace::events come before the gap
  std::size_t beside = 0;  // the same of RankTrace::beside
  int64_t steps = 0;       // that the rank did before its first whole step after the gap
  bool operator==(const TraceGap&) const = default;
};

struct RankTrace {
  int rank = 0;
  std::vector<int> stages;         // that the rank holds, ascending; none when idle
  std::vector<TraceEvent> events;  // in order of start
  // Reductions that a rule started and awaited later, which ran one after another beside the events
  // above: a REDUCE each, from when the rule asked for it until it was done here. Neither their
  // time nor their bytes are in the totals: the REDUCE or STEP that awaited them has what of it was
  // waited.
  std::vector<TraceEvent> beside;
  // Where the rank was. Ranks of one process have one clock, the trace's; processes of one host
  // started their traces at `origin_s` of the host's clock (0: unknown).
  int process = 0;
  std::string host;
  double origin_s = 0;
  // Totals over the whole run, also of events beyond the recorded ones.
  double compute_s = 0;
  double communicate_s = 0;  // sends, receives and reduces, less their waits
  double synchronise_s = 0;  // waits in what synchronises()
  double wait_s = 0;         // all other waits: for the schedule's messages, for data
  double update_s = 0;
  std::optional<TraceGap> gap{};
  bool operator==(const RankTrace&) const = default;

  // Adds an action's time to the totals, the one way in which measured and simulated time is split.
  void count(ActionKind kind, double active_s, double waited_s);
};

// A message between two processes, from when it was queued until it had arrived.
struct TraceTransfer {
  int from = 0;  // these two are the processes' first ranks
  int to = 0;
  std::string content;  // such as "inputs" or "weights"
  int64_t bytes = 0;
  double start_s = 0;
  double end_s = 0;
  bool operator==(const TraceTransfer&) const = default;
};

struct Trace {
  std::string source = "measured";  // or "simulated"
  int64_t num_steps = 0;            // steps that the totals cover
  double step_s = 0;                // makespan of a step with a flush; steady period without
  double window_s = 0;              // first start to last end over ranks
  bool complete = true;             // false when events beyond a limit were counted but not kept
  std::vector<RankTrace> ranks;
  // Of a prediction: the upper end of the range that starts at step_s; 0 where it has none.
  double slow_step_s = 0;
  std::vector<TraceTransfer> transfers{};  // of a script's calls across hosts
  bool operator==(const Trace&) const = default;
};

Trace trace_from(const Document& document);
Value to_value(const Trace& trace);
Value to_value(const TraceTransfer& transfer);

bool has_gap(const Trace& trace);
// The trace without the events before its gap, which then comes first.
Trace after_gap(Trace trace);

// The end of an update of the first stage, which applied so many steps.
struct StepEnd {
  double end_s = 0;
  int64_t num_steps = 1;
};
// A step's seconds: the median, over all stretches of up to eight successive updates within a
// segment, of a stretch's seconds a step. Without a flush updates come in a rhythm of short and
// long ones, whose median is no period. 0 where no segment has two updates.
double typical_step_s(const std::vector<std::vector<StepEnd>>& segments);

// Whether a wait in such an action is one for a stage's other replicas, or for all stages before a
// clipped update: REDUCE, STEP, GATHER, NORM.
bool synchronises(ActionKind kind);

// Per step: mean over the ranks that hold the same stages of the totals' seconds.
struct StageTimes {
  std::vector<int> stages;
  double compute_s = 0;
  double communicate_s = 0;
  double synchronise_s = 0;
  double wait_s = 0;
  double update_s = 0;
};
std::vector<StageTimes> stage_times(const Trace& trace);

// "181 ms to 205 ms"; empty if the trace has no range.
std::string describe_step_range(const Trace& trace);

std::string describe_stages(const std::vector<int>& stages);  // "stage 0", "stages 0, 2", "idle"

}  // namespace millrace
