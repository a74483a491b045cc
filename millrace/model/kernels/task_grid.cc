#include "millrace/model/kernels/task_grid.h"

#include <fmt/format.h>

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <exception>
#include <mutex>
#include <thread>

#include "millrace/base/error.h"

namespace millrace::kernels {
namespace {

class GridProgress {
 public:
  GridProgress(int64_t stages, double timeout_s) : finished_(stages), timeout_(timeout_s) {}

  // False after a failure.
  bool wait_until_ready(const GridTask& task) {
    std::unique_lock lock(mutex_);
    while (failure_ == nullptr && !is_ready(task)) {
      const int64_t seen = total_;
      if (!changed_.wait_for(lock, timeout_, [&] { return total_ > seen || failure_; })) {
        throw Error(ErrorCode::kTimeout,
                    fmt::format("a kernel's thread waited {} s for block {} of stage {}",
                                timeout_.count(), task.block, task.stage - 1));
      }
    }
    return failure_ == nullptr;
  }

  void finish(const GridTask& task) {
    const std::lock_guard lock(mutex_);
    ++finished_[task.stage];
    ++total_;
    changed_.notify_all();
  }

  // In a catch block.
  void fail() {
    const std::lock_guard lock(mutex_);
    if (failure_ == nullptr) {
      failure_ = std::current_exception();
    }
    changed_.notify_all();
  }

  // After all threads have ended.
  void rethrow_failure() const {
    if (failure_ != nullptr) {
      std::rethrow_exception(failure_);
    }
  }

 private:
  bool is_ready(const GridTask& task) const {
    return finished_[task.stage] == task.block &&
           (task.stage == 0 || finished_[task.stage - 1] > task.block);
  }

  std::mutex mutex_;
  std::condition_variable changed_;
  std::vector<int64_t> finished_;  // blocks, per stage
  int64_t total_ = 0;
  std::exception_ptr failure_;
  std::chrono::duration<double> timeout_;
};

}  // namespace

void run_task_grid(const std::vector<GridTask>& tasks,
                   const std::function<void(const GridTask&)>& run, double timeout_s,
                   const Threads& team) {
  int64_t stages = 0;
  int64_t threads = 0;
  for (const GridTask& task : tasks) {
    stages = std::max(stages, task.stage + 1);
    threads = std::max(threads, task.thread + 1);
  }
  GridProgress progress(stages, timeout_s);
  const auto work = [&](int64_t thread) {
    try {
      for (const GridTask& task : tasks) {
        if (task.thread == thread && progress.wait_until_ready(task)) {
          run(task);
          progress.finish(task);
        }
      }
    } catch (...) {
      progress.fail();
    }
  };
  if (threads > 1 && threads <= team.count) {
    team.run(threads, work);
    progress.rethrow_failure();
    return;
  }
  std::vector<std::jthread> others;
  try {
    for (int64_t thread = 1; thread < threads; ++thread) {
      others.emplace_back(work, thread);
    }
  } catch (...) {
    progress.fail();
  }
  work(0);
  others.clear();
  progress.rethrow_failure();
}

}  // namespace millrace::kernels
