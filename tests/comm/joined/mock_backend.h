// A device backend with NCCL's rules and no tags: a call blocks until all its participants are in a
// call of the same processes. Processes that disagree on the order therefore deadlock.
#pragma once

#include <gtest/gtest.h>

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <map>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "millrace/comm/device_backend.h"
#include "tests/support/test_device.h"

namespace millrace {

// What the backends of all processes share.
class MockNetwork {
 public:
  enum class Kind { kSend, kReceive, kAllReduce };
  struct Call {
    Kind kind;
    std::vector<int> processes;
    at::Tensor tensor;
  };

  void run(int process, const Call& call, const Watchdog& watchdog) {
    std::unique_lock lock(mutex_);
    if (broken_) {
      throw Error(ErrorCode::kPeerLost, "the mock link is down");
    }
    EXPECT_TRUE(running_.emplace(process, call).second) << "two calls at once in " << process;
    if (std::ranges::all_of(call.processes, [&](int other) {
          return running_.contains(other) && running_.at(other).processes == call.processes;
        })) {
      complete(call.processes);
    }
    while (running_.contains(process)) {
      watchdog();
      changed_.wait_for(lock, std::chrono::milliseconds(10));
    }
  }

  void break_down() {
    const std::lock_guard lock(mutex_);
    broken_ = true;
  }
  // The dtype of each operation so far.
  std::vector<at::ScalarType> completed() {
    const std::lock_guard lock(mutex_);
    return completed_;
  }

 private:
  void complete(const std::vector<int>& processes) {
    std::vector<Call> calls;
    for (const int process : processes) {
      calls.push_back(running_.at(process));
      running_.erase(process);
    }
    if (calls[0].kind == Kind::kAllReduce) {
      sum(calls);
    } else {
      std::ranges::sort(calls, {}, &Call::kind);
      EXPECT_TRUE(calls[0].kind == Kind::kSend && calls[1].kind == Kind::kReceive);
      EXPECT_EQ(calls[0].tensor.nbytes(), calls[1].tensor.nbytes());
      calls[1].tensor.copy_(calls[0].tensor);
    }
    completed_.push_back(calls[0].tensor.scalar_type());
    changed_.notify_all();
  }

  static void sum(const std::vector<Call>& calls) {
    const at::Tensor& total = calls[0].tensor;
    for (std::size_t i = 1; i < calls.size(); ++i) {
      EXPECT_TRUE(calls[i].kind == Kind::kAllReduce);
      total.add_(calls[i].tensor.to(total.device()));
    }
    for (std::size_t i = 1; i < calls.size(); ++i) {
      calls[i].tensor.copy_(total);
    }
  }

  std::mutex mutex_;
  std::condition_variable changed_;
  std::map<int, Call> running_;  // by process
  std::vector<at::ScalarType> completed_;
  bool broken_ = false;
};

class MockBackend final : public DeviceBackend {
 public:
  MockBackend(MockNetwork& network, int process, int place)
      : network_(network), process_(process), device_(millrace::testing::test_device(place % 2)) {}

  std::string name() const override { return "mock"; }
  at::Device device() const override { return device_; }

  void send(int process, const at::Tensor& tensor, const Watchdog& watchdog) override {
    run({MockNetwork::Kind::kSend, pair_with(process), tensor}, watchdog);
  }
  void receive(int process, const at::Tensor& tensor, const Watchdog& watchdog) override {
    run({MockNetwork::Kind::kReceive, pair_with(process), tensor}, watchdog);
  }
  void all_reduce_sum(const std::vector<int>& processes, const at::Tensor& tensor,
                      const Watchdog& watchdog) override {
    run({MockNetwork::Kind::kAllReduce, processes, tensor}, watchdog);
  }

 private:
  std::vector<int> pair_with(int process) const {
    return {std::min(process, process_), std::max(process, process_)};
  }
  void run(const MockNetwork::Call& call, const Watchdog& watchdog) {
    EXPECT_TRUE(call.tensor.device() == device_ && call.tensor.is_contiguous());
    network_.run(process_, call, watchdog);
  }

  MockNetwork& network_;
  const int process_;
  const at::Device device_;
};

}  // namespace millrace
