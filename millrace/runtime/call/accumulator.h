// Accumulator: sums the weight gradients of several calls in this process, so that they cross the
// links once. The additions, with their backward passes, run in order on one thread, behind the
// script and the forward passes of later calls. The exchanges run on another, so that they hold up
// no later backward pass. Both share the caller's stream on a GPU. If the process has several GPUs,
// all runs on the caller's thread, because their ranks could not take turns with another call's.
//
// All processes of a program give it the same work in the same order. A sum is named by a number,
// and belongs to one program. A failure is kept until the sum is taken.
//
// A write to a stamped tensor (call/snapshot.h) waits for the additions that read it. wait() and
// await_readers() are for any thread, and the rest for one.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <exception>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <vector>

#include "millrace/comm/exchange/background.h"
#include "millrace/core/trace.h"
#include "millrace/runtime/call/runner.h"
#include "millrace/runtime/call/snapshot.h"

namespace millrace {

struct SummedGradients {
  StateDict gradients;        // as in CallResult
  std::vector<Trace> traces;  // of the backward phases that ran here, in order
};

class Accumulator {
 public:
  Accumulator(World& world, CoreTurns& turns);  // both outlive it
  ~Accumulator();
  Accumulator(const Accumulator&) = delete;
  Accumulator& operator=(const Accumulator&) = delete;

  // Adds a call's gradients, times `scale`. If the call has only run forward, its backward phase
  // runs first, with `gradients`. Otherwise it must have kept its gradients.
  void add(int64_t sum, std::shared_ptr<Call> call, std::vector<Tensors> gradients, double scale);
  // Brings the sums of shared weights to their owners. Nothing may be added afterwards.
  void exchange(int64_t sum);
  // Waits for the exchange, and forgets the sum. Throws the first failure of its work.
  SummedGradients take(int64_t sum);
  void forget(int64_t sum) { sums_.erase(sum); }

  // Waits until at most so many additions are unfinished.
  void wait(int64_t most_pending);
  // Waits for the additions whose calls have a tensor in the memory of this storage, which may be
  // null.
  void await_readers(const c10::StorageImpl* storage);

 private:
  struct Sum;

  // Work that runs in order, and is counted from 1. The counts are guarded by mutex_.
  struct WorkQueue {
    int64_t num_started = 0;
    int64_t num_done = 0;
    Background thread;
  };

  std::shared_ptr<Sum> find(int64_t sum) const;
  void start(WorkQueue& queue, const std::shared_ptr<Sum>& sum, std::function<void()> work);
  void await(const WorkQueue& queue, int64_t work);

  CallRunner runner_;
  std::map<int64_t, std::shared_ptr<Sum>> sums_;
  std::mutex mutex_;
  std::condition_variable progressed_;
  std::map<uintptr_t, int64_t> last_reader_;  // by a tensor's address; guarded, as is the next
  // Finished work. The caller's thread frees it, because a script's tensors may need Python's lock
  // for that, which a waiting writer holds.
  std::vector<std::function<void()>> finished_;
  WorkQueue additions_;
  WorkQueue exchanges_;
  WriteBarrier barrier_{[this](const c10::StorageImpl* storage) { await_readers(storage); }};
};

}  // namespace millrace
