#include "millrace/runtime/stage/recorder.h"

#include <algorithm>
#include <utility>

namespace millrace {

Recorder::Recorder(int rank, std::vector<int> stages, double origin_s, std::size_t max_events)
    : events_(max_events) {
  totals_.rank = rank;
  totals_.stages = std::move(stages);
  totals_.origin_s = origin_s;
}

void Recorder::begin_device_timing(c10::Device device) {
  if (!device.is_cpu() && !clock_) {
    clock_.emplace(device);
  }
}

void Recorder::end_device_timing() {
  if (clock_) {
    clock_->poll();
    clock_.reset();
  }
}

void Recorder::add(const Action& action, double start_s, double end_s, double wait_s,
                   int64_t bytes) {
  if (!clock_) {
    add_event(action, start_s, end_s, wait_s, bytes);
    return;
  }
  clock_->mark([this, action, start_s, wait_s, bytes](double reached_s) {
    const double began_s = std::max(start_s, device_end_s_);
    device_end_s_ = std::max(reached_s, began_s);
    const double took_s = device_end_s_ - began_s;
    // A receiving stream waits for the sender's. The host's wait counts once the device is idle.
    const double idle_s =
        is_receive(action.kind) ? took_s : std::clamp(start_s + wait_s - began_s, 0.0, took_s);
    add_event(action, began_s, device_end_s_, idle_s, bytes);
  });
}

void Recorder::add_event(const Action& action, double start_s, double end_s, double wait_s,
                         int64_t bytes) {
  totals_.count(action.kind, end_s - start_s - wait_s, wait_s);
  const TraceEvent event{action, start_s - totals_.origin_s, end_s - totals_.origin_s, wait_s,
                         bytes};
  first_start_s_ = first_start_s_.value_or(event.start_s);
  last_end_s_ = event.end_s;
  const bool updates = action.kind == ActionKind::kStep;
  // The updates of the rank's other stages follow step_done(), and belong to the same step.
  if (!update_start_s_ && !updates && action.kind != ActionKind::kFree) {
    update_start_s_ = event.start_s;
    event_step_ = steps_done_;
  }
  if (updates && action.stage == totals_.stages.front()) {
    segment_ += action.first <= last_updated_ ? 1 : 0;
    last_updated_ = action.first;
  }
  events_.add(event, event_step_, false);
}

void Recorder::add_beside(const Action& action, double start_s, double end_s, double wait_s,
                          int64_t bytes) {
  const TraceEvent event{action, start_s - totals_.origin_s, end_s - totals_.origin_s, wait_s,
                         bytes};
  if (!clock_) {
    events_.add(event, event_step_, true);
    return;
  }
  clock_->mark([this, event](double /*reached_s*/) { events_.add(event, event_step_, true); });
}

void Recorder::step_done(double end_s, int64_t num_steps) {
  if (!clock_) {
    add_update(end_s, num_steps);
    return;
  }
  clock_->mark([this, num_steps](double /*reached_s*/) { add_update(device_end_s_, num_steps); });
  clock_->poll();
}

void Recorder::add_update(double end_s, int64_t num_steps) {
  last_end_s_ = end_s - totals_.origin_s;
  const UpdateTime update{.number = updates_done_,
                          .segment = segment_,
                          .num_steps = num_steps,
                          .start_s = update_start_s_.value_or(last_end_s_),
                          .end_s = last_end_s_};
  update_start_s_.reset();
  ++updates_done_;
  steps_done_ += num_steps;
  sample_.add(update);
  if (!has_recent_ && steps_done_ >= look_from_) {
    update_recent_steps(update);
  }
}

void Recorder::update_recent_steps(const UpdateTime& update) {
  if (warm_steps_ == 0) {
    warm_steps_ = steps_done_;
    warm_ = totals_;
    recent_.updates = {update};
    return;
  }
  recent_.updates.push_back(update);
  if (steps_done_ >= look_to_) {
    const auto steps = static_cast<double>(steps_done_ - warm_steps_);
    recent_.times = totals_;
    recent_.times.origin_s = 0;
    for (double RankTrace::*each :
         {&RankTrace::compute_s, &RankTrace::communicate_s, &RankTrace::synchronise_s,
          &RankTrace::wait_s, &RankTrace::update_s}) {
      recent_.times.*each = (recent_.times.*each - warm_.*each) / steps;
    }
    has_recent_.store(true, std::memory_order_release);
  }
}

std::optional<RankSteps> Recorder::recent_steps() const {
  if (!has_recent_.load(std::memory_order_acquire)) {
    return std::nullopt;
  }
  return recent_;
}

void Recorder::look_anew(int64_t skipped, int64_t until) {
  look_from_ = steps_done_ + skipped;
  look_to_ = steps_done_ + until;
  warm_steps_ = 0;
  has_recent_ = false;
}

TraceExtent Recorder::extent(std::size_t max_events) const {
  return events_.extent(max_events, steps_done_);
}

RankTrace Recorder::trace(const TraceExtent& extent) const {
  RankTrace trace = totals_;
  events_.copy_to(trace, extent, steps_done_);
  return trace;
}

namespace {

// The updates of a stage: each ends with the last of its replicas, where all have made the same
// ones; else (parts on demand, or a stop) those of the first replica.
std::vector<UpdateTime> stage_updates(const std::vector<const Recorder*>& replicas) {
  std::vector<UpdateTime> updates = replicas.front()->updates();
  const bool alike = std::ranges::all_of(replicas, [&](const Recorder* replica) {
    return replica->steps_done() == replicas.front()->steps_done() &&
           std::ranges::equal(replica->updates(), updates, {}, &UpdateTime::num_steps,
                              &UpdateTime::num_steps);
  });
  for (const Recorder* replica : replicas) {
    for (std::size_t i = 0; alike && i < updates.size(); ++i) {
      updates[i].end_s = std::max(updates[i].end_s, replica->updates()[i].end_s);
    }
  }
  return updates;
}

}  // namespace

std::size_t trace_events_per_rank(int num_ranks) {
  return kMaxTraceEvents / static_cast<std::size_t>(std::max(num_ranks, 1));
}

TraceExtent common_extent(const std::vector<const Recorder*>& recorders, std::size_t max_events) {
  TraceExtent extent{.max_events = max_events};
  for (const Recorder* recorder : recorders) {
    extent.intersect(recorder->extent(max_events));
  }
  return extent;
}

Trace join_traces(const std::vector<const Recorder*>& recorders, const TraceExtent& extent) {
  Trace trace;
  trace.source = "measured";
  trace.complete = extent.complete;
  std::optional<double> first_s;
  double last_s = 0;
  std::vector<const Recorder*> first_stage;
  for (const Recorder* recorder : recorders) {
    trace.ranks.push_back(recorder->trace(extent));
    if (const std::optional<double> start_s = recorder->first_start_s()) {
      first_s = std::min(first_s.value_or(*start_s), *start_s);
    }
    last_s = std::max(last_s, recorder->last_end_s());
    if (!recorder->stages().empty() && recorder->stages().front() == 0) {
      first_stage.push_back(recorder);
    }
  }
  trace.window_s = first_s ? last_s - *first_s : 0;
  if (!first_stage.empty()) {
    const std::vector<UpdateTime> updates = stage_updates(first_stage);
    trace.num_steps = first_stage.front()->steps_done();
    if (!updates.empty()) {  // under dynamic load balancing, a replica may get no work
      trace.step_s = updates.size() == 1 ? trace.window_s : step_s_of(updates);
    }
  }
  return trace;
}

Trace merge_traces(const std::vector<Trace>& parts) {
  Trace trace;
  trace.source = "measured";
  for (const Trace& part : parts) {
    trace.ranks.insert(trace.ranks.end(), part.ranks.begin(), part.ranks.end());
    trace.complete = trace.complete && part.complete;
    trace.window_s = std::max(trace.window_s, part.window_s);
    if (trace.num_steps == 0) {
      trace.num_steps = part.num_steps;
      trace.step_s = part.step_s;
    }
  }
  std::sort(trace.ranks.begin(), trace.ranks.end(),
            [](const RankTrace& a, const RankTrace& b) { return a.rank < b.rank; });
  return trace;
}

}  // namespace millrace
