// StagePipeline: numbered items pass through stages that each have their own threads, and
// allocate_threads(), which divides threads among stages as BGL does (Liu et al., NSDI 2023).
#pragma once

#include <condition_variable>
#include <cstdint>
#include <exception>
#include <functional>
#include <mutex>
#include <span>
#include <thread>
#include <vector>

namespace millrace::gnn {

// The time per item of a pipeline: the largest work_s[i] / threads[i].
double bottleneck_s(std::span<const double> work_s, std::span<const int> threads);

// Tries every division of `total` threads that gives each stage at least one, and returns the one
// with the least bottleneck_s().
std::vector<int> allocate_threads(std::span<const double> work_s, int total);

class StagePipeline {
 public:
  struct Stage {
    std::function<void(int64_t item)> work;  // must not wait for other items
    int threads = 1;                         // with one, items pass in order
  };

  // Starts on the items 0 to count - 1. At most `window` consecutive ones are in use at a time, so
  // item i may keep its data in place i % window of an array.
  StagePipeline(std::vector<Stage> stages, int64_t count, int64_t window);
  StagePipeline(const StagePipeline&) = delete;
  StagePipeline& operator=(const StagePipeline&) = delete;
  // Waits for the calls of `work` that have begun.
  ~StagePipeline() { stop(); }

  // Waits until the next item has passed all stages, and returns its number. It stays in use until
  // the next call. Throws what a stage threw, which stops the pipeline. From one thread at a time.
  int64_t next();

 private:
  void serve(int stage);
  bool has_work(int stage) const;
  void stop();

  const std::vector<Stage> stages_;
  const int64_t count_;
  const int64_t window_;

  std::mutex mutex_;
  std::condition_variable changed_;
  std::vector<int64_t> begun_;  // items, by stage
  std::vector<int> passed_;     // stages, by item % window_
  int64_t returned_ = 0;
  int64_t released_ = 0;
  bool stopped_ = false;
  std::exception_ptr failure_;
  std::vector<std::thread> threads_;
};

}  // namespace millrace::gnn
