// What one process has sent, received and written. Every World has a ProcessCounters. Tensors that
// pass between the ranks of one process are not counted.
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>

#include "millrace/base/document.h"
#include "millrace/comm/arrival_log.h"

namespace millrace {

class World;

enum class Counter : uint8_t {
  // Of all tensors. A backend's collective counts as one message with the bytes of a ring.
  kTensorBytesSent,
  kTensorBytesReceived,
  // The part of those in messages from kFirstProcessKind on: state and batches.
  kBulkBytesSent,
  kBulkBytesReceived,
  // Notes and barriers, which are no tensors.
  kControlBytesSent,
  kControlBytesReceived,
  kMessagesSent,
  kMessagesReceived,
  kCheckpointBytesWritten,
  // From here on since the world began; restart() keeps them.
  kMessagePeers,   // processes that exchanged a plan's messages with this one; two threads each
  kCommunicators,  // c10d backends made for collectives and device transfers
};
inline constexpr std::size_t kNumCounters = static_cast<std::size_t>(Counter::kCommunicators) + 1;

// Any thread.
class ProcessCounters {
 public:
  void add(Counter counter, int64_t amount) {
    values_[static_cast<std::size_t>(counter)].fetch_add(amount, std::memory_order_relaxed);
  }
  int64_t operator[](Counter counter) const { return values_[static_cast<std::size_t>(counter)]; }
  // Sets bytes and messages to 0, for example to leave out the measurements before training.
  void restart();

  ArrivalLog& arrivals() { return arrivals_; }

 private:
  ArrivalLog arrivals_;
  std::array<std::atomic<int64_t>, kNumCounters> values_{};
};

// A collective of all processes (world_collectives.h). Process 0 gets {"processes": [...]}, with an
// object for each: the counters by their names in snake case, and the kernel's counts of its
// "threads" and "sockets" at this moment. The others get an empty list.
Value gather_counters(World& world, double timeout_s);

}  // namespace millrace
