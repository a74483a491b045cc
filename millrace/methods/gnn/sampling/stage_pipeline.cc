#include "millrace/methods/gnn/sampling/stage_pipeline.h"

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"

namespace millrace::gnn {

double bottleneck_s(std::span<const double> work_s, std::span<const int> threads) {
  double slowest_s = 0;
  for (std::size_t stage = 0; stage < work_s.size(); ++stage) {
    slowest_s = std::max(slowest_s, work_s[stage] / threads[stage]);
  }
  return slowest_s;
}

std::vector<int> allocate_threads(std::span<const double> work_s, int total) {
  const auto stages = static_cast<int>(work_s.size());
  MILLRACE_CHECK(stages >= 1 && total >= stages);
  if (stages == 1) {
    return {total};
  }
  std::vector<int> best;
  for (int last = 1; last <= total - (stages - 1); ++last) {
    std::vector<int> threads = allocate_threads(work_s.first(stages - 1), total - last);
    threads.push_back(last);
    if (best.empty() || bottleneck_s(work_s, threads) < bottleneck_s(work_s, best)) {
      best = std::move(threads);
    }
  }
  return best;
}

StagePipeline::StagePipeline(std::vector<Stage> stages, int64_t count, int64_t window)
    : stages_(std::move(stages)),
      count_(count),
      window_(window),
      begun_(stages_.size()),
      passed_(window) {
  MILLRACE_CHECK(!stages_.empty() && window >= 1);
  try {
    for (int stage = 0; stage < std::ssize(stages_); ++stage) {
      MILLRACE_CHECK(stages_[stage].threads >= 1);
      for (int i = 0; i < stages_[stage].threads; ++i) {
        threads_.emplace_back([this, stage] { serve(stage); });
      }
    }
  } catch (...) {
    stop();
    throw;
  }
}

int64_t StagePipeline::next() {
  std::unique_lock lock(mutex_);
  MILLRACE_CHECK(returned_ < count_);
  released_ = returned_;
  changed_.notify_all();
  // A stage that waits for another process has its own deadline, so this needs none.
  changed_.wait(lock, [this] {
    return failure_ ||
           (returned_ < begun_.back() && passed_[returned_ % window_] == std::ssize(stages_));
  });
  if (failure_) {
    std::rethrow_exception(failure_);
  }
  return returned_++;
}

bool StagePipeline::has_work(int stage) const {
  const int64_t item = begun_[stage];
  return stage == 0 ? item < std::min(count_, released_ + window_)
                    : item < begun_[stage - 1] && passed_[item % window_] == stage;
}

void StagePipeline::serve(int stage) {
  std::unique_lock lock(mutex_);
  while (true) {
    changed_.wait(lock, [&] { return stopped_ || failure_ || has_work(stage); });
    if (stopped_ || failure_) {
      return;
    }
    const int64_t item = begun_[stage]++;
    passed_[item % window_] = stage;
    lock.unlock();
    std::exception_ptr failure;
    try {
      stages_[stage].work(item);
    } catch (...) {
      failure = std::current_exception();
    }
    lock.lock();
    failure_ = failure_ ? failure_ : failure;
    ++passed_[item % window_];
    changed_.notify_all();
  }
}

void StagePipeline::stop() {
  {
    const std::lock_guard lock(mutex_);
    stopped_ = true;
  }
  changed_.notify_all();
  for (std::thread& thread : threads_) {
    thread.join();
  }
}

}  // namespace millrace::gnn
