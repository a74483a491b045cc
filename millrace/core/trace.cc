#include "millrace/core/trace.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <limits>
#include <map>
#include <set>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"

namespace millrace {
namespace {

TraceEvent event_from(Reader& reader) {
  TraceEvent event;
  const std::string text = reader.text("action");
  try {
    event.action = parse_action(text);
  } catch (const Error& error) {
    throw reader.error("action", error.message());
  }
  event.start_s = reader.quantity("start_s");
  event.end_s = reader.quantity("end_s");
  if (event.end_s < event.start_s) {
    throw reader.error("end_s", fmt::format("action {} ends at {} s, before its start at {} s",
                                            text, event.end_s, event.start_s));
  }
  event.wait_s = reader.quantity("wait_s", 0.0);
  event.bytes = reader.count("bytes", 0, 0);
  reader.finish();
  return event;
}

std::vector<TraceEvent> events_from(Reader& reader, const char* key) {
  std::vector<TraceEvent> events;
  for (Reader& item : reader.objects(key)) {
    TraceEvent event = event_from(item);
    if (!events.empty() && event.start_s < events.back().start_s) {
      throw item.error("start_s",
                       fmt::format("expected events in order of start, found {} s after {} s",
                                   event.start_s, events.back().start_s));
    }
    events.push_back(event);
  }
  return events;
}

TraceGap gap_from(Reader reader, const RankTrace& rank) {
  const auto position = [&reader](const char* key, const std::vector<TraceEvent>& events) {
    const auto count = static_cast<std::size_t>(reader.count(key, 0));
    if (count > events.size()) {
      throw reader.error(key, fmt::format("expected at most {}, the length of `{}`, found {}",
                                          events.size(), key, count));
    }
    return count;
  };
  const TraceGap gap{.events = position("events", rank.events),
                     .beside = position("beside", rank.beside),
                     .steps = reader.count("steps", 0)};
  reader.finish();
  return gap;
}

RankTrace rank_from(Reader& reader) {
  constexpr int64_t kMost = std::numeric_limits<int>::max();
  RankTrace trace;
  const int64_t rank = reader.count("rank", 0);
  if (rank > kMost) {
    throw reader.error("rank", fmt::format("expected at most {}", kMost));
  }
  trace.rank = static_cast<int>(rank);
  for (const int64_t stage : reader.integers("stages")) {
    if (stage < 0 || stage > kMost) {
      throw reader.error("stages", fmt::format("expected stages from 0 up, found {}", stage));
    }
    trace.stages.push_back(static_cast<int>(stage));
  }
  trace.compute_s = reader.quantity("compute_s");
  trace.communicate_s = reader.quantity("communicate_s");
  trace.synchronise_s = reader.quantity("synchronise_s", 0.0);
  trace.wait_s = reader.quantity("wait_s");
  trace.update_s = reader.quantity("update_s");
  trace.events = events_from(reader, "events");
  if (reader.has("beside")) {
    trace.beside = events_from(reader, "beside");
  }
  if (reader.has("gap")) {
    trace.gap = gap_from(reader.object("gap"), trace);
  }
  trace.process = static_cast<int>(reader.count("process", 0, 0));
  trace.host = reader.text("host", "");
  trace.origin_s = reader.quantity("origin_s", 0.0);
  reader.finish();
  return trace;
}

TraceTransfer transfer_from(Reader& reader) {
  const auto rank = [&reader](const char* key) {
    return static_cast<int>(
        std::min<int64_t>(reader.count(key, 0), std::numeric_limits<int>::max()));
  };
  TraceTransfer transfer{rank("from"),
                         rank("to"),
                         reader.text("content"),
                         reader.count("bytes", 0),
                         reader.quantity("start_s"),
                         reader.quantity("end_s")};
  if (transfer.end_s < transfer.start_s) {
    throw reader.error("end_s", "a transfer ends before it starts");
  }
  reader.finish();
  return transfer;
}

Value to_value(const std::vector<TraceEvent>& events) {
  Value list = Value::list();
  for (const TraceEvent& event : events) {
    Value one = Value::map();
    one.set("action", Value::of(to_string(event.action)));
    one.set("start_s", Value::of(event.start_s));
    one.set("end_s", Value::of(event.end_s));
    // Most events wait for nobody and move nothing; a trace holds many of them.
    if (event.wait_s != 0) {
      one.set("wait_s", Value::of(event.wait_s));
    }
    if (event.bytes != 0) {
      one.set("bytes", Value::of(event.bytes));
    }
    list.push(std::move(one));
  }
  return list;
}

}  // namespace

bool synchronises(ActionKind kind) {
  return kind == ActionKind::kReduce || kind == ActionKind::kStep || kind == ActionKind::kGather ||
         kind == ActionKind::kNorm;
}

void RankTrace::count(ActionKind kind, double active_s, double waited_s) {
  active_s = std::max(0.0, active_s);  // a duration less its wait may round below zero
  (synchronises(kind) ? synchronise_s : wait_s) += waited_s;
  if (is_compute(kind)) {
    compute_s += active_s;
  } else if (kind == ActionKind::kStep) {
    update_s += active_s;
  } else {
    communicate_s += active_s;
  }
}

Trace trace_from(const Document& document) {
  Reader reader(document);
  expect_artifact(reader, "trace", 1);
  Trace trace;
  trace.source = reader.text("source");
  if (trace.source != "measured" && trace.source != "simulated") {
    throw reader.error("source", fmt::format("expected `measured` or `simulated`, found {}",
                                             in_quotes(trace.source)));
  }
  trace.num_steps = reader.count("num_steps", 0);
  trace.step_s = reader.quantity("step_s");
  trace.slow_step_s = reader.quantity("slow_step_s", 0.0);
  trace.window_s = reader.quantity("window_s");
  trace.complete = reader.boolean("complete");
  std::set<int> seen;
  for (Reader& item : reader.objects("ranks")) {
    trace.ranks.push_back(rank_from(item));
    if (!seen.insert(trace.ranks.back().rank).second) {
      throw item.error("rank", fmt::format("rank {} is listed twice", trace.ranks.back().rank));
    }
  }
  if (reader.has("transfers")) {
    for (Reader& item : reader.objects("transfers")) {
      trace.transfers.push_back(transfer_from(item));
    }
  }
  reader.finish();
  return trace;
}

Value to_value(const TraceTransfer& transfer) {
  Value item = Value::map();
  item.set("from", Value::of(transfer.from));
  item.set("to", Value::of(transfer.to));
  item.set("content", Value::of(transfer.content));
  item.set("bytes", Value::of(transfer.bytes));
  item.set("start_s", Value::of(transfer.start_s));
  item.set("end_s", Value::of(transfer.end_s));
  return item;
}

Value to_value(const Trace& trace) {
  Value root = Value::map();
  root.set("artifact", Value::of("trace"));
  root.set("version", Value::of(1));
  root.set("source", Value::of(trace.source));
  root.set("num_steps", Value::of(trace.num_steps));
  root.set("step_s", Value::of(trace.step_s));
  if (trace.slow_step_s > 0) {
    root.set("slow_step_s", Value::of(trace.slow_step_s));
  }
  root.set("window_s", Value::of(trace.window_s));
  root.set("complete", Value::of(trace.complete));
  Value ranks = Value::list();
  for (const RankTrace& rank : trace.ranks) {
    Value item = Value::map();
    item.set("rank", Value::of(rank.rank));
    item.set("stages", value_list(rank.stages));
    item.set("compute_s", Value::of(rank.compute_s));
    item.set("communicate_s", Value::of(rank.communicate_s));
    item.set("synchronise_s", Value::of(rank.synchronise_s));
    item.set("wait_s", Value::of(rank.wait_s));
    item.set("update_s", Value::of(rank.update_s));
    if (rank.origin_s != 0) {
      item.set("process", Value::of(rank.process));
      item.set("host", Value::of(rank.host));
      item.set("origin_s", Value::of(rank.origin_s));
    }
    if (rank.gap) {
      Value& gap = item.set("gap", Value::map());
      gap.set("events", Value::of(static_cast<int64_t>(rank.gap->events)));
      gap.set("beside", Value::of(static_cast<int64_t>(rank.gap->beside)));
      gap.set("steps", Value::of(rank.gap->steps));
    }
    item.set("events", to_value(rank.events));
    if (!rank.beside.empty()) {
      item.set("beside", to_value(rank.beside));
    }
    ranks.push(std::move(item));
  }
  root.set("ranks", std::move(ranks));
  if (!trace.transfers.empty()) {
    root.set("transfers",
             value_list(trace.transfers, [](const TraceTransfer& each) { return to_value(each); }));
  }
  return root;
}

bool has_gap(const Trace& trace) {
  return std::ranges::any_of(trace.ranks,
                             [](const RankTrace& rank) { return rank.gap.has_value(); });
}

Trace after_gap(Trace trace) {
  const auto erase_first = [](std::vector<TraceEvent>& events, std::size_t count) {
    events.erase(events.begin(), events.begin() + static_cast<std::ptrdiff_t>(count));
  };
  for (RankTrace& rank : trace.ranks) {
    if (rank.gap) {
      erase_first(rank.events, std::exchange(rank.gap->events, 0));
      erase_first(rank.beside, std::exchange(rank.gap->beside, 0));
    }
  }
  return trace;
}

double typical_step_s(const std::vector<std::vector<StepEnd>>& segments) {
  constexpr std::size_t kMostUpdates = 8;
  std::vector<double> step_s;
  for (const std::vector<StepEnd>& ends : segments) {
    const std::size_t length = std::min(kMostUpdates, (ends.size() + 1) / 2);
    for (std::size_t first = 0; first + length < ends.size(); ++first) {
      int64_t num_steps = 0;
      for (std::size_t i = first + 1; i <= first + length; ++i) {
        num_steps += ends[i].num_steps;
      }
      step_s.push_back((ends[first + length].end_s - ends[first].end_s) /
                       static_cast<double>(num_steps));
    }
  }
  if (step_s.empty()) {
    return 0;
  }
  const auto middle = step_s.begin() + static_cast<std::ptrdiff_t>(step_s.size() / 2);
  std::nth_element(step_s.begin(), middle, step_s.end());
  return *middle;
}

std::vector<StageTimes> stage_times(const Trace& trace) {
  std::map<std::vector<int>, StageTimes> stages;
  std::map<std::vector<int>, int> num_replicas;
  for (const RankTrace& rank : trace.ranks) {
    if (rank.stages.empty()) {
      continue;  // an idle rank
    }
    StageTimes& times = stages[rank.stages];
    times.stages = rank.stages;
    times.compute_s += rank.compute_s;
    times.communicate_s += rank.communicate_s;
    times.synchronise_s += rank.synchronise_s;
    times.wait_s += rank.wait_s;
    times.update_s += rank.update_s;
    ++num_replicas[rank.stages];
  }
  std::vector<StageTimes> result;
  for (auto& [stage, times] : stages) {
    // A trace of no finished step has totals of nothing yet.
    const double parts = static_cast<double>(trace.num_steps > 0 ? trace.num_steps : 1) *
                         static_cast<double>(num_replicas[stage]);
    times.compute_s /= parts;
    times.communicate_s /= parts;
    times.synchronise_s /= parts;
    times.wait_s /= parts;
    times.update_s /= parts;
    result.push_back(times);
  }
  return result;
}

std::string describe_step_range(const Trace& trace) {
  return trace.slow_step_s > 0
             ? format_seconds(trace.step_s) + " to " + format_seconds(trace.slow_step_s)
             : "";
}

std::string describe_stages(const std::vector<int>& stages) {
  constexpr int kMostListed = 8;
  const auto count = static_cast<int64_t>(stages.size());
  if (count > kMostListed && int64_t{stages.back()} - stages.front() + 1 == count) {
    return fmt::format("stages {}-{}", stages.front(), stages.back());
  }
  return stages.empty()
             ? "idle"
             : fmt::format("stage{} {}", stages.size() == 1 ? "" : "s", fmt::join(stages, ", "));
}

}  // namespace millrace
