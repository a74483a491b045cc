// What a session's ranks recorded, joined over ranks and processes.
#include <fmt/format.h>

#include <algorithm>
#include <optional>
#include <sstream>

#include "millrace/base/document.h"
#include "millrace/base/host_name.h"
#include "millrace/train/session.h"

namespace millrace {
namespace {

// Collective: the steps that the ranks of all processes can show.
TraceExtent extent_of_all_processes(World& world, TraceExtent extent) {
  const std::string own =
      fmt::format("{:d} {} {}", extent.complete, extent.first_steps, extent.last_steps);
  for (const std::string& text : world.exchange(own, kPatienceS)) {
    TraceExtent other;
    std::istringstream(text) >> other.complete >> other.first_steps >> other.last_steps;
    extent.intersect(other);
  }
  return extent;
}

}  // namespace

Trace Session::trace() const {
  std::vector<const Recorder*> recorders;
  for (const int rank : ranks_) {
    recorders.push_back(&workers_[static_cast<std::size_t>(rank)]->recorder());
  }
  TraceExtent extent =
      common_extent(recorders, trace_events_per_rank(setup_.plan.num_used_ranks()));
  if (world_->spans_processes()) {
    extent = extent_of_all_processes(*world_, extent);
  }
  Trace trace = join_traces(recorders, extent);
  for (RankTrace& rank : trace.ranks) {
    rank.process = world_->process();
    rank.host = own_host_name();
  }
  if (world_->spans_processes()) {
    std::vector<Trace> parts;
    for (const std::string& text : world_->gather(to_json(to_value(trace), -1), kPatienceS)) {
      parts.push_back(trace_from(parse_json(text, "trace")));
    }
    if (world_->leads()) {
      trace = merge_traces(parts);
    }
  }
  if (emulation_) {
    emulation_->unscale(trace);
  }
  return trace;
}

std::optional<Trace> Session::recent_steps() const {
  Trace trace;
  trace.num_steps = 1;
  for (const int rank : ranks_) {
    const std::optional<RankSteps> steps =
        workers_[static_cast<std::size_t>(rank)]->recorder().recent_steps();
    if (!steps) {
      return std::nullopt;
    }
    trace.ranks.push_back(steps->times);
    if (!steps->times.stages.empty() && steps->times.stages.front() == 0) {
      trace.step_s = std::max(trace.step_s, steps->step_s());
    }
  }
  if (emulation_) {
    emulation_->unscale(trace);
  }
  return trace;
}

std::optional<Trace> Session::all_recent_steps() const {
  std::optional<Trace> own = recent_steps();
  if (!world_->spans_processes()) {
    return own;
  }
  Trace all;
  all.num_steps = 1;
  bool known = true;
  for (const std::string& text :
       world_->exchange(own ? to_json(to_value(*own), -1) : "", kPatienceS)) {
    known = known && !text.empty();
    if (known) {
      const Trace part = trace_from(parse_json(text, "recent steps"));
      all.ranks.insert(all.ranks.end(), part.ranks.begin(), part.ranks.end());
      all.step_s = std::max(all.step_s, part.step_s);
    }
  }
  return known ? std::optional<Trace>(std::move(all)) : std::nullopt;
}

void Session::look_anew(int64_t skipped, int64_t until) {
  for (const int rank : ranks_) {
    workers_[static_cast<std::size_t>(rank)]->recorder().look_anew(skipped, until);
  }
}

}  // namespace millrace
