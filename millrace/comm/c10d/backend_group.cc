#include "millrace/comm/c10d/backend_group.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <chrono>
#include <future>
#include <thread>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/cores.h"
#include "millrace/comm/c10d/gloo_group.h"
#include "millrace/comm/transport/deadline.h"

namespace millrace {
namespace {

using BackendWork = c10::intrusive_ptr<c10d::Work>;

constexpr std::chrono::milliseconds kAbortPoll(20);  // an abort does not notify
// A backend cannot say which process is at fault. Heartbeats and last words get this long to do so.
constexpr double kExplanationS = 2;

// Backends cannot be interrupted while they connect, and may hang while they end.
template <class Body>
auto run_detached(Body body) {
  std::packaged_task<decltype(body())()> task(std::move(body));
  auto future = task.get_future();
  std::thread(std::move(task)).detach();
  return future;
}

std::chrono::milliseconds time_to_end(bool on_host) {
  return std::chrono::milliseconds(on_host ? 500 : 5000);
}

at::Tensor flat_view(const at::Tensor& tensor) { return tensor.as_strided({tensor.numel()}, {1}); }

// What is only copied travels as bytes, because no backend knows every dtype.
at::Tensor byte_view(const at::Tensor& tensor) { return flat_view(tensor).view(at::kByte); }

BackendWork launch_call(c10d::Backend& backend, const BackendCall& call) {
  if (call.kind == BackendCall::Kind::kAllReduce) {
    std::vector<at::Tensor> tensors = {flat_view(call.output)};
    return backend.allreduce(tensors);
  }
  if (call.kind == BackendCall::Kind::kBroadcast) {
    std::vector<at::Tensor> tensors = {byte_view(call.output)};
    c10d::BroadcastOptions options;
    options.rootRank = call.root;
    return backend.broadcast(tensors, options);
  }
  const bool gathers = call.kind == BackendCall::Kind::kAllGather;
  at::Tensor output = gathers ? byte_view(call.output) : flat_view(call.output);
  at::Tensor input = gathers ? byte_view(call.input) : flat_view(call.input);
  return gathers ? backend.all_gather_single(output, input)
                 : backend.reduce_scatter_single(output, input);
}

// Work::wait() cannot be interrupted.
std::future<void> completion_of(c10d::Work& work) {
  const auto done = std::make_shared<std::promise<void>>();
  std::future<void> future = done->get_future();
  work.getFuture()->addCallback([done](c10::ivalue::Future& /*result*/) { done->set_value(); },
                                /*uses_future=*/false);
  return future;
}

}  // namespace

int64_t BackendCall::sent_bytes(int member, int num_members) const {
  const auto whole = static_cast<int64_t>((kind == Kind::kAllGather ? output : input).nbytes());
  if (kind == Kind::kBroadcast) {
    return (member + 1) % num_members == root ? 0 : whole;
  }
  return (kind == Kind::kAllReduce ? 2 : 1) * whole * (num_members - 1) / num_members;
}

void count_collective(ProcessCounters& counters, const BackendCall& call, int member,
                      int num_members) {
  const int previous = (member + num_members - 1) % num_members;
  counters.add(Counter::kTensorBytesSent, call.sent_bytes(member, num_members));
  counters.add(Counter::kTensorBytesReceived, call.sent_bytes(previous, num_members));
  counters.add(Counter::kMessagesSent, 1);
  counters.add(Counter::kMessagesReceived, 1);
}

BackendPlace backend_place(const std::string& name, const std::vector<int>& processes, int process,
                           double timeout_s) {
  return {.name = fmt::format("group {:x}", std::hash<std::string>{}(name)),
          .member = static_cast<int>(std::ranges::find(processes, process) - processes.begin()),
          .num_members = static_cast<int>(processes.size()),
          .timeout_s = timeout_s};
}

std::string describe_processes(const std::vector<int>& processes) {
  constexpr std::size_t kMostListed = 8;
  if (processes.size() > kMostListed) {
    return fmt::format("{} processes from {} to {}", processes.size(), processes.front(),
                       processes.back());
  }
  return fmt::format("processes {}", fmt::join(processes, ", "));
}

template <class Future>
void BackendGroup::await(const Future& future, double timeout_s) {
  Deadline deadline(monotonic_s(), timeout_s + kExplanationS, options_.activity);
  while (future.wait_for(kAbortPoll) != std::future_status::ready) {
    if (world_abort_.raised()) {
      world_abort_.rethrow();
    }
    if (deadline.has_passed()) {
      throw timeout(timeout_s);
    }
  }
}

template <class Body>
void BackendGroup::guarded(const Body& body) {
  try {
    body();
  } catch (const std::exception& error) {
    if (options_.on_host) {
      abort();  // it must stop writing to the caller's tensors
    }
    const auto* own = dynamic_cast<const Error*>(&error);
    if (own != nullptr && own->code() != ErrorCode::kPeerLost) {
      throw;
    }
    const double deadline_s = monotonic_s() + kExplanationS;
    while (!world_abort_.raised() && monotonic_s() < deadline_s) {
      std::this_thread::sleep_for(kAbortPoll);
    }
    if (world_abort_.raised()) {
      world_abort_.rethrow();
    }
    throw Error(ErrorCode::kPeerLost, fmt::format("communication between {} failed: {}",
                                                  options_.members, first_line_of(error)));
  }
}

template <class Launch>
BackendGroup::Wait BackendGroup::launch(const Launch& operation) {
  if (world_abort_.raised()) {
    world_abort_.rethrow();
  }
  check();
  BackendWork work;
  ++num_unfinished_;
  guarded([&] { work = operation(); });
  return [this, work, keeps_tensors = operation] {
    guarded([&] {
      if (options_.on_host) {
        await(completion_of(*work), options_.place.timeout_s);
      }
      work->wait();
    });
    --num_unfinished_;
  };
}

BackendGroup::BackendGroup(Options options, const AbortFlag& world_abort, ProcessCounters& counters)
    : options_(std::move(options)), world_abort_(world_abort), counters_(counters) {
  BackendPlace place = options_.place;
  const double connect_timeout_s = std::max(place.timeout_s, place.connect_timeout_s);
  // The backend's own timeouts expire after those of await().
  if (options_.activity != nullptr) {
    place.timeout_s = options_.activity->longest_wait_s();
  }
  place.timeout_s += 2 * kExplanationS;
  place.connect_timeout_s = std::max(place.timeout_s, connect_timeout_s + 2 * kExplanationS);
  guarded([&] {
    auto connected = run_detached([connect = options_.connect, place] {
      unpin_thread();  // the backend's threads inherit this
      return connect(place);
    });
    await(connected, connect_timeout_s);
    backend_ = connected.get();
  });
  counters_.add(Counter::kCommunicators, 1);
}

BackendGroup::~BackendGroup() {
  if (num_unfinished_ > 0) {
    abort();
  }
  if (aborted_) {
    run_detached([backend = std::move(backend_)]() mutable {
      backend.reset();
    }).wait_for(time_to_end(options_.on_host));
  }
}

BackendGroup::Wait BackendGroup::start(const BackendCall& call) {
  count_collective(counters_, call, options_.place.member, options_.place.num_members);
  return launch([this, call] { return launch_call(*backend_, call); });
}

BackendGroup::Wait BackendGroup::start(const std::vector<BackendMessage>& sends,
                                       const std::vector<BackendMessage>& receives) {
  counters_.add(Counter::kMessagesSent, std::ssize(sends));
  counters_.add(Counter::kMessagesReceived, std::ssize(receives));
  return launch([this, sends, receives] {
    backend_->startCoalescing();
    for (const BackendMessage& each : sends) {
      std::vector<at::Tensor> tensors = {byte_view(each.tensor)};
      counters_.add(Counter::kTensorBytesSent, tensors[0].numel());
      backend_->send(tensors, each.peer, /*tag=*/0);
    }
    for (const BackendMessage& each : receives) {
      std::vector<at::Tensor> tensors = {byte_view(each.tensor)};
      counters_.add(Counter::kTensorBytesReceived, tensors[0].numel());
      backend_->recv(tensors, each.peer, /*tag=*/0);
    }
    return backend_->endCoalescing();
  });
}

void BackendGroup::check() const {
  const c10d::ErrorType state = backend_->getError();
  if (state == c10d::ErrorType::SUCCESS && !aborted_) {
    return;
  }
  if (world_abort_.raised()) {
    world_abort_.rethrow();
  }
  if (state == c10d::ErrorType::TIMEOUT) {
    throw timeout(options_.place.timeout_s);
  }
  throw Error(ErrorCode::kPeerLost,
              fmt::format("communication between {} failed{}", options_.members,
                          options_.on_host ? "" : "; set NCCL_DEBUG=INFO for details"));
}

void BackendGroup::abort() {
  if (backend_ != nullptr && !aborted_.exchange(true)) {
    run_detached([backend = backend_]() mutable {
      std::exchange(backend, nullptr)->abort();
    }).wait_for(time_to_end(options_.on_host));
  }
}

Error BackendGroup::timeout(double timeout_s) const {
  return Error(ErrorCode::kTimeout,
               fmt::format("communication between {} did not finish within {:g} s; check the other "
                           "processes and the network, or raise the timeout",
                           options_.members, timeout_s))
      .at_key("parallel.timeout_s");
}

}  // namespace millrace
