#include "millrace/runtime/train/session/tracer.h"

#include <algorithm>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/base/host_name.h"
#include "millrace/comm/world_collectives.h"

namespace millrace {
namespace {

// Collective: the steps that the ranks of all processes can show.
TraceExtent extent_of_all_processes(World& world, TraceExtent extent) {
  for (const TraceExtent& other : all_gather(world, extent, kPatienceS)) {
    extent.intersect(other);
  }
  return extent;
}

}  // namespace

Trace Tracer::trace() const {
  ranks_.wait_for_devices();
  std::vector<const Recorder*> recorders;
  for (const int rank : ranks_.used()) {
    recorders.push_back(&ranks_.worker(rank).recorder());
  }
  TraceExtent extent =
      common_extent(recorders, trace_events_per_rank(ranks_.plan().num_used_ranks()));
  if (ranks_.world().spans_processes()) {
    extent = extent_of_all_processes(ranks_.world(), extent);
  }
  Trace trace = join_traces(recorders, extent);
  for (RankTrace& rank : trace.ranks) {
    rank.process = ranks_.world().process();
    rank.host = own_host_name();
  }
  if (ranks_.world().spans_processes()) {
    std::vector<Trace> parts;
    for (const std::string& text :
         gather(ranks_.world(), to_json(to_value(trace), -1), kPatienceS)) {
      parts.push_back(trace_from(parse_json(text, "trace")));
    }
    if (ranks_.world().leads()) {
      trace = merge_traces(parts);
    }
  }
  if (ranks_.emulation() != nullptr) {
    ranks_.emulation()->unscale(trace);
  }
  return trace;
}

std::optional<Trace> Tracer::recent_steps() const {
  Trace trace;
  trace.num_steps = 1;
  for (const int rank : ranks_.used()) {
    const std::optional<RankSteps> steps = ranks_.worker(rank).recorder().recent_steps();
    if (!steps) {
      return std::nullopt;
    }
    trace.ranks.push_back(steps->times);
    if (!steps->times.stages.empty() && steps->times.stages.front() == 0) {
      trace.step_s = std::max(trace.step_s, steps->step_s());
    }
  }
  if (ranks_.emulation() != nullptr) {
    ranks_.emulation()->unscale(trace);
  }
  return trace;
}

std::optional<Trace> Tracer::all_recent_steps() const {
  ranks_.wait_for_devices();
  std::optional<Trace> own = recent_steps();
  if (!ranks_.world().spans_processes()) {
    return own;
  }
  Trace all;
  all.num_steps = 1;
  std::optional<std::string> own_json;
  if (own) {
    own_json = to_json(to_value(*own), -1);
  }
  for (const std::optional<std::string>& json : all_gather(ranks_.world(), own_json, kPatienceS)) {
    if (!json) {
      return std::nullopt;
    }
    const Trace part = trace_from(parse_json(*json, "recent steps"));
    all.ranks.insert(all.ranks.end(), part.ranks.begin(), part.ranks.end());
    all.step_s = std::max(all.step_s, part.step_s);
  }
  return all;
}

void Tracer::look_anew(int64_t skipped, int64_t until) {
  ranks_.wait_for_devices();
  for (const int rank : ranks_.used()) {
    ranks_.worker(rank).recorder().look_anew(skipped, until);
  }
}

}  // namespace millrace
