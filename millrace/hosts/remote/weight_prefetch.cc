#include "millrace/hosts/remote/weight_prefetch.h"

#include <ATen/ops/empty.h>

#include <algorithm>
#include <cstring>
#include <ranges>

#include "millrace/base/heap.h"
#include "millrace/comm/transport/message.h"
#include "millrace/model/mapped_tensor.h"

namespace millrace::remote {
namespace {

constexpr uint16_t kPrefetchLane = 16;  // above those of calls and their relays
constexpr double kStopCheckS = 0.05;

// A tag's `stage` is the sender's number, and its `microbatch` is one of these. In an offer it is
// the weight's size, and the tensor is its checksum.
constexpr int64_t kChunk = -1;
constexpr int64_t kWantsMore = -2;
constexpr int64_t kWantsNext = -3;
constexpr int64_t kStopped = -4;

MessageTag prefetch_tag(int32_t number, int64_t meaning) {
  return {.kind = kPrefetchMessage, .stage = number, .microbatch = meaning, .lane = kPrefetchLane};
}

// The weight that a worker is receiving, if any.
struct ArrivingWeight {
  std::string checksum;
  at::Tensor bytes;
  int64_t offset = 0;
  int64_t earlier_bytes = 0;  // of those that have arrived

  void drop() {
    const TransientMemory transient;
    bytes.reset();
  }

  void follow(const Arrived& message, WeightCache& cache) {
    const int64_t meaning = message.tag.microbatch;
    if (meaning == kStopped) {
      drop();
    } else if (meaning != kChunk) {
      checksum.assign(static_cast<const char*>(message.tensor.const_data_ptr()),
                      message.tensor.nbytes());
      offset = 0;
      // These weights may not be needed, so they leave as much room again.
      const bool is_wanted = is_checksum(checksum) && !cache.contains(checksum) &&
                             cache.has_room(earlier_bytes + 2 * meaning);
      bytes = is_wanted ? at::empty({meaning}, at::kByte) : at::Tensor();
    } else if (bytes.defined()) {
      bytes.narrow(0, offset, message.tensor.numel()).copy_(message.tensor);
      if (offset += message.tensor.numel(); offset == bytes.numel()) {
        cache.add(checksum, bytes);
        earlier_bytes += offset;
        drop();
      }
    }
  }
};

}  // namespace

PrefetchSender::PrefetchSender(std::unique_ptr<Communicator> communicator,
                               std::vector<PrefetchOrder> orders, int32_t number)
    : communicator_(std::move(communicator)), number_(number) {
  for (PrefetchOrder& order : orders) {
    const int rank = order.rank;
    workers_[rank].order = std::move(order);
  }
  thread_ = std::jthread([this](const std::stop_token& stop) {
    try {
      run(stop);
    } catch (...) {  // NOLINT(bugprone-empty-catch): the next wait fails too
    }
    is_done_ = true;
  });
}

std::vector<std::string> PrefetchSender::stop() {
  thread_ = {};
  return sent_;
}

void PrefetchSender::run(const std::stop_token& stop) {
  auto busy = std::ranges::count_if(std::views::values(workers_),
                                    [this](Progress& worker) { return offer_next(worker); });
  while (busy > 0 && !stop.stop_requested()) {
    if (Arrived answer; communicator_->receive_any(kPrefetchLane, kStopCheckS, answer, nullptr) &&
                        answer.tag.stage == number_) {
      const std::lock_guard lock(mutex_);
      busy -= follow_answer(workers_.at(answer.from), answer.tag.microbatch == kWantsMore) ? 0 : 1;
    }
  }
  for (const int rank : std::views::keys(workers_)) {
    communicator_->send(rank, prefetch_tag(number_, kStopped), {});
  }
}

const std::string& PrefetchSender::checksum(const at::Tensor& weight) {
  std::string& known = checksums_[{weight.const_data_ptr(), weight.numel()}];
  if (known.empty()) {
    known = checksum_of(weight);
  }
  return known;
}

// Returns false if the worker has had all of its weights.
bool PrefetchSender::offer_next(Progress& worker) {
  if (worker.next == worker.order.weights.size()) {
    return false;
  }
  const at::Tensor& weight = worker.order.weights[worker.next];
  const at::Tensor digits = at::empty({kChecksumDigits}, at::kByte);
  std::memcpy(digits.mutable_data_ptr(), checksum(weight).data(), kChecksumDigits);
  communicator_->send(worker.order.rank, prefetch_tag(number_, weight.numel()), digits);
  return true;
}

bool PrefetchSender::follow_answer(Progress& worker, bool wants_more) {
  const at::Tensor& weight = worker.order.weights.at(worker.next);
  if (wants_more) {
    const int64_t count = std::min(worker.order.chunk_bytes, weight.numel() - worker.offset);
    // A copy, because the weight may move or change while the message is queued.
    communicator_->send(
        worker.order.rank, prefetch_tag(number_, kChunk),
        weight.narrow(0, std::exchange(worker.offset, worker.offset + count), count).clone());
    return true;
  }
  if (std::exchange(worker.offset, 0) > 0) {
    sent_.push_back(checksum(weight));
  }
  if (is_mapped(weight)) {  // the script may be writing to another library's mapping
    release_pages(weight);
  }
  ++worker.next;
  return offer_next(worker);
}

void receive_prefetched(Communicator& communicator, WeightCache& cache,
                        const std::stop_token& stop) {
  ArrivingWeight weight;
  while (!stop.stop_requested()) {
    Arrived message;
    if (!communicator.receive_any(kPrefetchLane, kStopCheckS, message, nullptr)) {
      continue;
    }
    try {
      weight.follow(message, cache);
    } catch (const std::exception&) {  // as for lack of memory; it is sent again when it is needed
      weight.drop();
    }
    if (message.tag.microbatch != kStopped) {
      communicator.send(
          0, prefetch_tag(message.tag.stage, weight.bytes.defined() ? kWantsMore : kWantsNext), {});
    }
  }
}

}  // namespace millrace::remote
