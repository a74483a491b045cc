#include "millrace/comm/transport/activity.h"

#include <algorithm>
#include <utility>

#include "millrace/base/clock.h"

namespace millrace {
namespace {

thread_local ActivityMonitor* monitor_of_thread = nullptr;

}  // namespace

ActivityMonitor* ActivityMonitor::of_this_thread() { return monitor_of_thread; }

void ActivityMonitor::watch_peers(std::function<double()> poll) { poll_peers_ = std::move(poll); }

// The scopes write worked_s_ before the counts, so that a stalled process has no stale time.
double ActivityMonitor::own_progress_s() const {
  return num_working_ > 0 || num_waiting_ == 0 ? monotonic_s() : worked_s_.load();
}

double ActivityMonitor::poll_progress_s() const {
  return poll_peers_ ? std::max(own_progress_s(), poll_peers_()) : own_progress_s();
}

WorkScope::WorkScope(ActivityMonitor* monitor)
    : monitor_(monitor == monitor_of_thread ? nullptr : monitor), outer_(monitor_of_thread) {
  if (monitor_ != nullptr) {
    ++monitor_->num_working_;
    monitor_of_thread = monitor_;
  }
}

WorkScope::~WorkScope() {
  if (monitor_ != nullptr) {
    monitor_of_thread = outer_;
    monitor_->worked_s_ = monotonic_s();
    --monitor_->num_working_;
  }
}

WaitScope::WaitScope(ActivityMonitor* monitor)
    : monitor_(monitor), interrupts_work_(monitor != nullptr && monitor == monitor_of_thread) {
  if (monitor_ != nullptr) {
    monitor_->worked_s_ = monotonic_s();
    ++monitor_->num_waiting_;
  }
  if (interrupts_work_) {
    monitor_of_thread = nullptr;
    --monitor_->num_working_;
  }
}

WaitScope::~WaitScope() {
  if (interrupts_work_) {
    ++monitor_->num_working_;
    monitor_of_thread = monitor_;
  }
  if (monitor_ != nullptr) {
    --monitor_->num_waiting_;
  }
}

}  // namespace millrace
