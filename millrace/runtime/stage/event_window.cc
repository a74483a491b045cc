#include "millrace/runtime/stage/event_window.h"

#include <algorithm>

namespace millrace {
namespace {

constexpr std::size_t kReservedEvents = std::size_t{1} << 14U;

std::size_t head_size(std::size_t num_events) { return num_events / 4; }
std::size_t tail_size(std::size_t num_events) { return num_events - head_size(num_events); }

}  // namespace

void TraceExtent::intersect(const TraceExtent& other) {
  complete = complete && other.complete;
  first_steps = std::min(first_steps, other.first_steps);
  last_steps = std::min(last_steps, other.last_steps);
}

EventWindow::EventWindow(std::size_t capacity) : capacity_(std::max<std::size_t>(capacity, 1)) {
  entries_.reserve(std::min(capacity_, kReservedEvents));
}

void EventWindow::add(const TraceEvent& event, int64_t step, bool beside) {
  const Entry entry{event, step, step != last_step_, beside};
  last_step_ = step;
  if (entries_.size() < capacity_) {
    entries_.push_back(entry);
  } else {
    entries_[head_size(capacity_) + num_overwritten_ % tail_size(capacity_)] = entry;
    ++num_overwritten_;
  }
}

const EventWindow::Entry& EventWindow::at(std::size_t index) const {
  const std::size_t head = head_size(capacity_);
  return entries_[index < head ? index
                               : head + (index - head + num_overwritten_) % tail_size(capacity_)];
}

EventWindow::Bounds EventWindow::bounds(std::size_t max_events) const {
  if (num_overwritten_ == 0 && entries_.size() <= max_events) {
    return {.complete = true, .head_end = entries_.size(), .tail_begin = 0};
  }
  const std::size_t limit = std::min(max_events, capacity_);
  return {.complete = false,
          .head_end = head_size(limit),
          .tail_begin = entries_.size() - tail_size(limit)};
}

TraceExtent EventWindow::extent(std::size_t max_events, int64_t num_steps) const {
  const Bounds kept = bounds(max_events);
  if (kept.complete) {
    return {.max_events = max_events};
  }
  std::size_t whole = kept.tail_begin;
  while (whole < entries_.size() && !at(whole).begins_step) {
    ++whole;
  }
  return {.max_events = max_events,
          .complete = false,
          .first_steps = kept.head_end == 0 ? 0 : at(kept.head_end - 1).step,
          .last_steps = whole == entries_.size() ? 0 : num_steps - at(whole).step};
}

void EventWindow::copy_to(RankTrace& rank, const TraceExtent& extent, int64_t num_steps) const {
  const auto copy = [&rank](const Entry& entry) {
    (entry.beside ? rank.beside : rank.events).push_back(entry.event);
  };
  const Bounds kept = bounds(extent.max_events);
  std::size_t tail = kept.tail_begin;
  if (!extent.complete) {
    // The last update stays even if it applies more steps than the extent has.
    const int64_t tail_step = std::min(num_steps - extent.last_steps, last_step_);
    while (tail < entries_.size() && at(tail).step < tail_step) {
      ++tail;
    }
    const int64_t head_steps = std::max<int64_t>(extent.first_steps, 1);
    for (std::size_t i = 0; i < std::min(kept.head_end, tail) && at(i).step < head_steps; ++i) {
      copy(at(i));
    }
    const bool has_whole_step = extent.last_steps > 0 && tail < entries_.size();
    rank.gap = TraceGap{.events = rank.events.size(),
                        .beside = rank.beside.size(),
                        .steps = has_whole_step ? at(tail).step : num_steps};
  }
  for (; tail < entries_.size(); ++tail) {
    copy(at(tail));
  }
  // A rank with several stages records their reductions stage by stage.
  std::ranges::stable_sort(rank.beside, {}, &TraceEvent::start_s);
}

}  // namespace millrace
