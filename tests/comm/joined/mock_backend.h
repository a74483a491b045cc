// A c10d backend on the test device, with NCCL's rules at their strictest. It knows no tags, a
// process runs one call at a time, and a call blocks until its peers are in the matching one.
// Processes that disagree on the order therefore deadlock, until the timeout. The work runs on
// streams of its own, so a caller that leaves out a wait fails the device's stream checker.
#pragma once

#include <c10/core/StreamGuard.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <utility>
#include <vector>

#include "millrace/comm/c10d/backend_group.h"
#include "millrace/model/device/streams.h"
#include "tests/comm/joined/joined_testing.h"
#include "tests/support/test_device.h"

namespace millrace {

// What the backends of all processes share. It outlives their worlds.
class MockNetwork {
 public:
  // What is left of a collective, or of a group of messages.
  struct Call {
    BackendPlace place{};
    BackendCall collective{};
    std::vector<BackendMessage> sends{};
    std::vector<BackendMessage> receives{};

    bool is_complete() const {
      return !collective.output.defined() && sends.empty() && receives.empty();
    }
  };

  // Returns the end of the call on `device`.
  DeviceEvent run(int process, at::Device device, Call call) {
    const DeviceEvent ready = DeviceEvent::record(device);
    std::unique_lock lock(mutex_);
    if (broken_) {
      throw Error(ErrorCode::kInternal, "the mock link is down");
    }
    const c10::MultiStreamGuard guard(streams_);
    ready.wait();
    MILLRACE_CHECK(!running_.contains(process), "two calls at once in one process");
    Call& own = running_[process] = std::move(call);
    match(own.place);
    changed_.notify_all();
    changed_.wait_for(lock, std::chrono::duration<double>(own.place.timeout_s),
                      [&] { return own.is_complete() || aborted_.contains(process); });
    if (!running_.extract(process).mapped().is_complete()) {
      throw Error(aborted_.contains(process) ? ErrorCode::kPeerLost : ErrorCode::kTimeout,
                  "no call of the mock backend has matched");
    }
    return DeviceEvent::record(device);
  }

  void abort(int process) {
    const std::lock_guard lock(mutex_);
    aborted_.insert(process);
    changed_.notify_all();
  }
  // From now on calls throw.
  void break_down() {
    const std::lock_guard lock(mutex_);
    broken_ = true;
  }
  // Blocks until so many processes are in calls that nothing matches. False after 30 s.
  bool await_blocked(int count) {
    std::unique_lock lock(mutex_);
    return changed_.wait_for(lock, std::chrono::seconds(30), [&] {
      return std::ranges::count_if(
                 running_, [](const auto& each) { return !each.second.is_complete(); }) == count;
    });
  }
  // The dtype of each message and collective so far.
  std::vector<at::ScalarType> completed() {
    const std::lock_guard lock(mutex_);
    return completed_;
  }

  std::atomic<c10d::ErrorType> error{c10d::ErrorType::SUCCESS};  // as a watchdog reports it

 private:
  void match(const BackendPlace& place) {
    std::vector<Call*> calls;  // in member order
    for (auto& entry : running_) {
      if (entry.second.place.name == place.name) {
        calls.push_back(&entry.second);
      }
    }
    for (Call* from : calls) {
      for (Call* to : calls) {
        pass_messages(*from, *to);
      }
    }
    if (std::ranges::count_if(calls, [](const Call* call) {
          return call->collective.output.defined();
        }) == place.num_members) {
      run_collective(calls);
    }
  }

  void pass_messages(Call& from, Call& to) {
    while (true) {
      const auto sent = std::ranges::find(from.sends, to.place.member, &BackendMessage::peer);
      const auto wanted = std::ranges::find(to.receives, from.place.member, &BackendMessage::peer);
      if (sent == from.sends.end() || wanted == to.receives.end()) {
        return;
      }
      EXPECT_EQ(sent->tensor.nbytes(), wanted->tensor.nbytes());
      wanted->tensor.copy_(sent->tensor);
      completed_.push_back(sent->tensor.scalar_type());
      from.sends.erase(sent);
      to.receives.erase(wanted);
    }
  }

  void run_collective(const std::vector<Call*>& calls) {
    const BackendCall first = calls.front()->collective;
    std::vector<at::Tensor> inputs;
    for (const Call* call : calls) {
      EXPECT_TRUE(call->collective.kind == first.kind && call->collective.root == first.root);
      inputs.push_back(call->collective.input.to(first.input.device()));
    }
    const at::Tensor all = at::stack(inputs);
    const at::Tensor result = first.kind == BackendCall::Kind::kAllGather   ? all.flatten()
                              : first.kind == BackendCall::Kind::kBroadcast ? all[first.root]
                                                                            : all.sum(0);
    const int64_t size = first.output.numel();
    const int64_t stride = first.kind == BackendCall::Kind::kReduceScatter ? size : 0;
    for (Call* call : calls) {
      call->collective.output.copy_(result.narrow(0, call->place.member * stride, size));
      call->collective = BackendCall();
    }
    completed_.push_back(all.scalar_type());
  }

  const std::vector<c10::Stream> streams_ = {background_stream(millrace::testing::test_device(0)),
                                             background_stream(millrace::testing::test_device(1))};
  std::mutex mutex_;
  std::condition_variable changed_;
  std::map<int, Call> running_;  // by process
  std::set<int> aborted_;
  std::vector<at::ScalarType> completed_;
  bool broken_ = false;
};

class MockWork final : public c10d::Work {
 public:
  explicit MockWork(DeviceEvent done) : done_(std::move(done)) {}
  bool wait(std::chrono::milliseconds /*timeout*/) override {
    done_.wait();
    return true;
  }

 private:
  DeviceEvent done_;
};

class MockBackend final : public c10d::Backend {
 public:
  using Started = c10::intrusive_ptr<c10d::Work>;

  MockBackend(MockNetwork& network, int process, at::Device device, const BackendPlace& place)
      : Backend(place.member, place.num_members),
        network_(network),
        process_(process),
        device_(device),
        place_(place) {}

  Started allreduce(std::vector<at::Tensor>& tensors, const c10d::AllreduceOptions&) override {
    return collective({BackendCall::Kind::kAllReduce, tensors.at(0), tensors.at(0)});
  }
  Started broadcast(std::vector<at::Tensor>& tensors,
                    const c10d::BroadcastOptions& options) override {
    return collective({BackendCall::Kind::kBroadcast, tensors.at(0), tensors.at(0),
                       static_cast<int>(options.rootRank)});
  }
  Started all_gather_single(at::Tensor& whole, at::Tensor& own,
                            const c10d::AllgatherOptions&) override {
    return collective({BackendCall::Kind::kAllGather, whole, own});
  }
  Started reduce_scatter_single(at::Tensor& own, at::Tensor& whole,
                                const c10d::ReduceScatterOptions&) override {
    return collective({BackendCall::Kind::kReduceScatter, own, whole});
  }

  void startCoalescing() override {}
  Started send(std::vector<at::Tensor>& tensors, int peer, int /*tag*/) override {
    next_.sends.push_back({peer, checked(tensors.at(0))});
    return {};
  }
  Started recv(std::vector<at::Tensor>& tensors, int peer, int /*tag*/) override {
    next_.receives.push_back({peer, checked(tensors.at(0))});
    return {};
  }
  Started endCoalescing() override {
    next_.place = place_;
    return c10::make_intrusive<MockWork>(
        network_.run(process_, device_, std::exchange(next_, MockNetwork::Call())));
  }

  c10d::ErrorType getError() override { return network_.error; }
  void abort() override { network_.abort(process_); }

 private:
  at::Tensor checked(const at::Tensor& tensor) const {
    EXPECT_TRUE(tensor.device() == device_ && tensor.is_contiguous());
    return tensor;
  }
  Started collective(const BackendCall& call) {
    next_.collective = {call.kind, checked(call.output), checked(call.input), call.root};
    return endCoalescing();
  }

  MockNetwork& network_;
  const int process_;
  const at::Device device_;
  const BackendPlace place_;
  MockNetwork::Call next_;
};

// Process p has rank p and test device p % 2. The worlds use Sums::kBackend.
inline Worlds mock_worlds(MockNetwork& network, int num_processes, double timeout_s = 60) {
  Worlds worlds;
  for (std::unique_ptr<Wire>& wire : gloo_wires(num_processes)) {
    JoinedOptions options;
    options.num_ranks = num_processes;
    options.timeout_s = timeout_s;
    options.device_backend = [&network, process = wire->process()](int place) {
      const at::Device device = millrace::testing::test_device(place % 2);
      return DeviceBackend{"mock", device, [&network, process, device](const BackendPlace& group) {
                             return std::make_shared<MockBackend>(network, process, device, group);
                           }};
    };
    worlds.push_back(std::make_unique<JoinedWorld>(std::move(wire), options));
    worlds.back()->connect_devices();
    worlds.back()->reduce_by({}, nullptr, Sums::kBackend);
  }
  return worlds;
}

}  // namespace millrace
