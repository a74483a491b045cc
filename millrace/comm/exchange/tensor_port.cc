#include "millrace/comm/exchange/tensor_port.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>
#include <c10/core/StreamGuard.h>
#include <fmt/format.h>

#include <algorithm>
#include <cstring>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/error.h"
#include "millrace/comm/device_tensors.h"

namespace millrace {
namespace {

constexpr int64_t kTail = TensorVector::kTail;

at::Tensor elements_of(const Vector& vector) { return TensorVector::of(vector).elements(); }

at::Tensor tail_of(const at::Tensor& message) {
  return message.narrow(0, message.numel() - kTail, kTail);
}

void write_numbers(const at::Tensor& message, const Numbers& numbers) {
  const at::Tensor tail = tail_of(message);
  const at::Tensor on_host = tail.is_cpu() ? tail : at::zeros({kTail}, tail.scalar_type());
  std::memcpy(on_host.data_ptr(), numbers.data(), sizeof(numbers));
  if (!tail.is_cpu()) {
    queue_copy(tail, on_host);
  }
}

Numbers read_numbers(const at::Tensor& message) {
  const at::Tensor tail = tail_of(message).cpu();
  Numbers numbers{};
  std::memcpy(numbers.data(), tail.const_data_ptr(), sizeof(numbers));
  return numbers;
}

}  // namespace

TensorPort::TensorPort(PortPlace place, Communicator& communicator)
    : place_(std::move(place)), communicator_(communicator) {
  MILLRACE_CHECK(place_.dtype == at::kFloat || place_.dtype == at::kDouble,
                 "rules take float32 or float64");
  meetings_.push_back({place_.replicas, nullptr});
  if (place_.member != kServer) {
    meetings_.back().group = communicator_.group(place_.replicas, place_.stage);
  }
}

int64_t TensorPort::vector_elements(const at::Tensor& message) { return message.numel() - kTail; }

void TensorPort::bind(const at::Tensor& gradient, const at::Tensor& current,
                      const at::Tensor& target) {
  set(gradient_, gradient);
  set(current_, current);
  set(target_, target);
}

void TensorPort::set(TensorVector& vector, const at::Tensor& tensor) {
  MILLRACE_CHECK(!tensor.defined() || (tensor.dim() == 1 && tensor.is_contiguous() &&
                                       tensor.scalar_type() == place_.dtype),
                 "a rule's vector must be flat and have the stage's dtype");
  vector.hold(tensor);
  vector.is_double = place_.dtype == at::kDouble;
}

at::Tensor TensorPort::message_memory(int64_t size, at::Device device) {
  if (spare_.defined() && vector_elements(spare_) == size && spare_.device() == device) {
    return std::exchange(spare_, at::Tensor());
  }
  return at::empty({size + kTail}, at::TensorOptions(place_.dtype).device(device));
}

Vector& TensorPort::gradient() {
  MILLRACE_CHECK(gradient_.tensor.defined(), "a rule asks for the gradient where there is none");
  return gradient_;
}

Vector& TensorPort::current() {
  MILLRACE_CHECK(current_.tensor.defined(), "a rule asks for weights where there are none");
  return current_;
}

Vector& TensorPort::weights() {
  MILLRACE_CHECK(target_.tensor.defined(), "a rule asks for weights where there are none");
  return target_;
}

Vector& TensorPort::make_vector(int64_t size) {
  MILLRACE_CHECK(size >= 0, fmt::format("a vector of {} elements", size));
  auto vector = std::make_unique<TensorVector>();
  vector->has_tail = true;
  set(*vector, at::zeros({size + kTail}, at::TensorOptions(place_.dtype).device(place_.device)));
  vectors_.push_back(std::move(vector));
  return *vectors_.back();
}

// --- emulated work, as the simulator counts it

void TensorPort::add_work(double updates) {
  if (work_ == nullptr) {
    return;
  }
  if (work_updates_ == 0) {
    work_began_s_ = monotonic_s();
  }
  work_updates_ += updates;
}

void TensorPort::charge(int64_t elements) {
  if (place_.elements > 0) {
    add_work(static_cast<double>(elements) /
             (kPassesOfAnUpdate * static_cast<double>(place_.elements)));
  }
}

void TensorPort::finish_work() {
  if (work_updates_ > 0) {
    work_(work_began_s_, std::exchange(work_updates_, 0));
  }
}

void TensorPort::apply(Vector& gradient, double samples) {
  MILLRACE_CHECK(optimizer_ != nullptr, "a rule updates outside of an update");
  at::Tensor sums = elements_of(gradient);
  weights();
  add_work(1);
  optimizer_(current_.tensor, target_.tensor, sums, samples, false);
}

void TensorPort::apply_to(Vector& delta, Vector& gradient, double samples) {
  MILLRACE_CHECK(optimizer_ != nullptr, "a rule updates outside of an update");
  at::Tensor sums = elements_of(gradient);
  at::Tensor into = elements_of(delta);
  add_work(1);
  optimizer_(current_.tensor, into, sums, samples, true);
}

int TensorPort::rank_of(int member) const {
  return place_.replicas.at(static_cast<std::size_t>(member == kServer ? 0 : member));
}

// `to` and `from` as the rule numbers them.
MessageTag TensorPort::tag(int to, int from, int kind) const {
  MILLRACE_CHECK(0 <= kind && kind < 16, fmt::format("message kind {}", kind));
  return {.kind = kRuleMessage,
          .stage = place_.stage,
          .microbatch = from == kServer ? 1 : 0,
          .tensor = kind,
          .to_stage = place_.stage,
          .lane = rule_lane(place_.stage, to == kServer ? RuleLane::kServer : RuleLane::kReplica)};
}

void TensorPort::post(int to, int kind, at::Tensor message, const Numbers& numbers) {
  finish_work();
  write_numbers(message, numbers);
  transfer_.bytes +=
      communicator_.send(rank_of(to), tag(to, place_.member, kind), std::move(message)).bytes;
}

void TensorPort::send(int to, int kind, const Vector* vector, const Numbers& numbers) {
  if (vector == nullptr || vector->size == 0) {
    return post(to, kind, message_memory(0, at::kCPU), numbers);
  }
  at::Tensor message = message_memory(vector->size, TensorVector::of(*vector).tensor.device());
  if (message.is_cpu()) {
    std::memcpy(message.data_ptr(), vector->data, static_cast<std::size_t>(vector->bytes()));
  } else {
    message.narrow(0, 0, vector->size).copy_(elements_of(*vector));
  }
  post(to, kind, std::move(message), numbers);
}

void TensorPort::give(int to, int kind, Vector& vector, const Numbers& numbers) {
  TensorVector& holder = TensorVector::of(vector);
  MILLRACE_CHECK(holder.has_tail, "a rule can give away only vectors that it owns");
  at::Tensor message = std::exchange(holder.tensor, at::Tensor());
  set(holder, message_memory(holder.size, message.device()));
  post(to, kind, std::move(message), numbers);
}

void TensorPort::adopt(const at::Tensor& message, Vector* into) {
  MILLRACE_CHECK(
      message.defined() && message.scalar_type() == place_.dtype && message.numel() >= kTail,
      "a message of an exchange rule has an unexpected format");
  const int64_t size = vector_elements(message);
  taken_.numbers = read_numbers(message);
  MILLRACE_CHECK(size == 0 || into != nullptr,
                 "a message carries a vector, but the receiver gave no vector to receive it into");
  if (size > 0) {
    TensorVector& holder = TensorVector::of(*into);
    MILLRACE_CHECK(holder.has_tail, "a rule must receive messages into vectors that it owns");
    spare_ = holder.tensor;
    set(holder, on_device(message, spare_.device()));
  }
}

bool TensorPort::ready() {
  finish_work();
  taken_ = Message{};
  Transfer transfer;
  switch (want_.kind) {
    case Want::kFrom: {
      taken_.from = want_.from;
      taken_.kind = want_.message_kind;
      adopt(communicator_.receive(rank_of(want_.from),
                                  tag(place_.member, want_.from, want_.message_kind), nullptr,
                                  &transfer),
            want_.vector);
      break;
    }
    case Want::kAny:
    case Want::kPoll: {
      const auto lane = rule_lane(
          place_.stage, place_.member == kServer ? RuleLane::kServer : RuleLane::kReplica);
      Arrived arrived;
      taken_.here =
          communicator_.receive_any(lane, want_.kind == Want::kAny ? -1 : 0, arrived, &transfer);
      if (taken_.here) {
        const auto found = std::find(place_.replicas.begin(), place_.replicas.end(), arrived.from);
        MILLRACE_CHECK(
            found != place_.replicas.end(),
            fmt::format("a message of rank {}, which has no such replica", arrived.from));
        taken_.from = arrived.tag.microbatch == 1
                          ? kServer
                          : static_cast<int>(found - place_.replicas.begin());
        taken_.kind = arrived.tag.tensor;
        adopt(arrived.tensor, want_.vector);
      }
      break;
    }
    case Want::kReduction: {
      Meeting& meeting = meetings_.at(static_cast<std::size_t>(want_.group));
      reduce(*meeting.group, elements_of(*want_.vector), want_.range, transfer);
      break;
    }
    case Want::kStarted: {
      transfer = await_started(want_.number);
      break;
    }
  }
  transfer_.wait_s += transfer.wait_s;
  transfer_.bytes += want_.kind == Want::kReduction || want_.kind == Want::kStarted
                         ? transfer.bytes
                         : 0;  // a message counts where it is sent
  if (want_.kind == Want::kStarted && want_.number + 1 < num_started_ && on_reduced_) {
    on_reduced_(awaited_.back().range);
  }
  return true;
}

Transfer TensorPort::await_started(int64_t number) {
  const double start_s = monotonic_s();
  if (!place_.in_fixed_order) {
    lanes_.at(static_cast<std::size_t>(number % num_lanes())).thread.wait(number / num_lanes());
  }
  std::unique_lock<std::mutex> lock(started_mutex_);
  Started started = std::move(started_.at(number));
  started_.erase(number);
  lock.unlock();
  if (started.work != nullptr) {
    started.reduction.transfer = started.work->wait();
    started.reduction.end_s = monotonic_s();
  }
  started.done.wait();
  awaited_.push_back(started.reduction);
  return {monotonic_s() - start_s, started.reduction.transfer.bytes};
}

int TensorPort::make_group(const std::vector<int>& members) {
  std::vector<int> ranks;
  for (const int member : members) {
    ranks.push_back(rank_of(member));
  }
  meetings_.push_back({ranks, communicator_.group(ranks, place_.stage)});
  return static_cast<int>(meetings_.size()) - 1;
}

int64_t TensorPort::start_all_reduce(Vector& vector, Range range, int group) {
  finish_work();
  MILLRACE_CHECK(group >= 0 && static_cast<std::size_t>(group) < meetings_.size(),
                 fmt::format("group {}", group));
  const int64_t number = num_started_++;
  if (place_.in_fixed_order) {
    BackendCollectives* backend = meetings_[static_cast<std::size_t>(group)].group->backend();
    MILLRACE_CHECK(backend != nullptr, "a fixed order needs a backend's collectives");
    started_[number] =
        Started{.reduction = {.start_s = monotonic_s(), .range = range},
                .work = backend->start_all_reduce(range_of(elements_of(vector), range))};
    return number;
  }
  const auto index = static_cast<std::size_t>(number % num_lanes());
  BackgroundLane& lane = lanes_.at(index);
  if (lane.communicator == nullptr) {
    lane.communicator = communicator_.on_lane(
        rule_lane(place_.stage, index == 0 ? RuleLane::kBackground : RuleLane::kSecondBackground));
    lane.stream = background_stream(place_.device);
  }
  const std::vector<int>& ranks = meetings_[static_cast<std::size_t>(group)].ranks;
  const double asked_s = monotonic_s();
  const at::Tensor tensor = elements_of(vector);
  const DeviceEvent computed =
      DeviceEvent::record(tensor);  // the background thread has another stream
  const int64_t started =
      lane.thread.start([this, &lane, &ranks, number, group, range, asked_s, tensor, computed] {
        const c10::StreamGuard guard(lane.stream);
        computed.wait();
        std::unique_ptr<Group>& members = lane.groups[group];
        if (members == nullptr) {
          members = lane.communicator->group(ranks, place_.stage);
        }
        BesideReduction done{.start_s = asked_s, .range = range};
        reduce(*members, tensor, range, done.transfer);
        done.end_s = monotonic_s();
        const std::lock_guard<std::mutex> lock(started_mutex_);
        started_[number] = Started{.reduction = done, .done = DeviceEvent::record(tensor)};
      });
  MILLRACE_CHECK(started == number / num_lanes(), "reductions are started by one thread");
  return number;
}

at::Tensor TensorPort::range_of(const at::Tensor& tensor, Range range) {
  MILLRACE_CHECK(
      0 <= range.begin && range.begin <= range.end && range.end <= tensor.numel(),
      fmt::format("range [{}, {}) of {} elements", range.begin, range.end, tensor.numel()));
  return tensor.narrow(0, range.begin, range.size());
}

void TensorPort::reduce(Group& group, const at::Tensor& tensor, Range range, Transfer& transfer) {
  at::Tensor part = range_of(tensor, range);
  const Transfer moved = group.all_reduce_sum(part);
  transfer.wait_s += moved.wait_s;
  transfer.bytes += moved.bytes;
}

}  // namespace millrace
