#include "millrace/comm/exchange/background.h"

#include <ATen/Parallel.h>
#include <pthread.h>

#include <memory>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/comm/transport/activity.h"

namespace millrace {
namespace {

// Calls at::set_num_threads(1), one thread at a time. The first call after a fork replaces
// libtorch's thread pool without a lock, and a second thread would find no pool.
void use_one_intra_op_thread() {
  static std::mutex mutex;
  // The thread that holds the mutex does not exist in a forked child.
  [[maybe_unused]] static const int kRegistered =
      ::pthread_atfork(nullptr, nullptr, [] { std::construct_at(&mutex); });
  const std::lock_guard<std::mutex> lock(mutex);
  at::set_num_threads(1);
}

}  // namespace

Background::~Background() {
  {
    const std::lock_guard<std::mutex> lock(mutex_);
    leaving_ = true;
    todo_.clear();
  }
  changed_.notify_all();
  if (thread_.joinable()) {
    thread_.join();
  }
}

int64_t Background::start(std::function<void()> work) {
  if (ActivityMonitor* activity = ActivityMonitor::of_this_thread()) {
    work = [activity, inner = std::move(work)] {
      const WorkScope working(activity);
      inner();
    };
  }
  int64_t number = 0;
  {
    const std::lock_guard<std::mutex> lock(mutex_);
    todo_.push_back(std::move(work));
    number = num_started_++;
    if (!thread_.joinable()) {
      thread_ = std::thread([this] { run(); });
    }
  }
  changed_.notify_all();
  return number;
}

void Background::wait(int64_t number) {
  const WaitScope waiting(ActivityMonitor::of_this_thread());
  std::unique_lock<std::mutex> lock(mutex_);
  changed_.wait(lock, [&] { return num_done_ > number || failure_; });
  if (failure_ && num_done_ <= number) {
    std::rethrow_exception(failure_);
  }
}

void Background::run() {
  unpin_thread();
  use_one_intra_op_thread();
  std::unique_lock<std::mutex> lock(mutex_);
  while (true) {
    changed_.wait(lock, [this] { return leaving_ || !todo_.empty(); });
    if (leaving_) {
      return;
    }
    const std::function<void()> work = std::move(todo_.front());
    todo_.pop_front();
    lock.unlock();
    std::exception_ptr failure;
    try {
      work();
    } catch (...) {
      failure = std::current_exception();
    }
    lock.lock();
    if (failure) {
      failure_ = failure;
      changed_.notify_all();
      return;
    }
    ++num_done_;
    changed_.notify_all();
  }
}

}  // namespace millrace
