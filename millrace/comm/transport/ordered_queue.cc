#include "millrace/comm/transport/ordered_queue.h"

#include <fmt/format.h>

#include <algorithm>
#include <chrono>
#include <exception>
#include <utility>

#include "millrace/base/clock.h"

namespace millrace {

OrderedQueue::OrderedQueue(Options options, const AbortFlag& abort)
    : options_(std::move(options)), abort_(abort), thread_([this] { serve(); }) {}

OrderedQueue::~OrderedQueue() { stop(); }

int64_t OrderedQueue::propose(Operation operation) {
  const std::lock_guard lock(mutex_);
  const int64_t proposal = ++clock_ * options_.num_processes + options_.process;
  entries_[proposal].operation = std::move(operation);
  return proposal;
}

void OrderedQueue::settle(int64_t proposal, int64_t position) {
  const std::lock_guard lock(mutex_);
  MILLRACE_CHECK(entries_.contains(proposal) && position >= proposal,
                 fmt::format("position {} for proposal {}", position, proposal));
  auto entry = entries_.extract(proposal);
  entry.key() = position;
  entry.mapped().settled = true;
  entries_.insert(std::move(entry));
  clock_ = std::max(clock_, position / options_.num_processes);
  changed_.notify_all();
}

void OrderedQueue::wait(int64_t position, const std::string& name) {
  constexpr std::chrono::milliseconds kSlice(100);  // an abort does not notify
  const double deadline_s = monotonic_s() + options_.timeout_s;
  std::unique_lock lock(mutex_);
  while (finished_ < position) {
    if (failure_) {
      throw Error(*failure_);
    }
    if (abort_.raised()) {
      abort_.rethrow();
    }
    if (monotonic_s() > deadline_s) {
      throw timeout_of(name);
    }
    changed_.wait_for(lock, kSlice);
  }
}

void OrderedQueue::stop() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  changed_.notify_all();
  if (thread_.joinable()) {
    thread_.join();
  }
}

void OrderedQueue::serve() {
  std::unique_lock lock(mutex_);
  while (!failure_) {
    changed_.wait(lock, [this] {
      return stopping_ || (!entries_.empty() && entries_.begin()->second.settled);
    });
    if (stopping_) {
      return;
    }
    auto entry = entries_.extract(entries_.begin());
    const int64_t position = entry.key();
    lock.unlock();
    std::optional<Error> failure = attempt(entry.mapped().operation);
    entry = {};  // without the lock: freeing what the operation holds may block
    lock.lock();
    finished_ = failure ? finished_ : position;
    failure_ = std::move(failure);
    changed_.notify_all();
  }
  const bool is_cause = !stopping_ && !abort_.raised();
  lock.unlock();
  if (is_cause && options_.on_failure) {
    options_.on_failure(*failure_);
  }
}

std::optional<Error> OrderedQueue::attempt(const Operation& operation) {
  try {
    if (abort_.raised()) {
      abort_.rethrow();
    }
    operation.run();
    return std::nullopt;
  } catch (const Error& error) {
    return error;
  } catch (const std::exception& error) {
    const std::string text = error.what();  // libtorch appends a stack trace
    return Error(ErrorCode::kInternal,
                 fmt::format("{} failed: {}", operation.name, text.substr(0, text.find('\n'))));
  }
}

Error OrderedQueue::timeout_of(const std::string& name) const {
  return Error(ErrorCode::kTimeout,
               fmt::format("{} did not finish within {:g} s; check the other processes and the "
                           "network, or raise the timeout",
                           name, options_.timeout_s))
      .at_key("parallel.timeout_s");
}

}  // namespace millrace
