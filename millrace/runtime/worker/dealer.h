// Dealer: hands the replicas' parts of a segment's steps to whoever asks first, step by step, so
// that a fast replica works on more of them than a slow one ([parallel] deal = "on-demand").
// Every part is dealt once, in the order of steps; which replica gets it depends on timing.
//
// Ranks that work together on a replica's microbatches (one a stage) ask with the same turn and get
// the same answer. Thread-safe. Of several processes, process 0 deals for all.
#pragma once

#include <array>
#include <cstdint>
#include <mutex>
#include <optional>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/core/schedule.h"

namespace millrace {

// Where ranks ask: the dealer itself, or the way to one in another process. Thread-safe.
class PartSource {
 public:
  // What a replica works on in one step of its own: the part that replica `slot` would have in
  // step `step`.
  struct Part {
    int64_t step = 0;
    int slot = 0;
  };

  virtual ~PartSource() = default;
  // The part of the replica's own step `turn`; turns are asked for from 0 upwards. Nothing when
  // all are dealt.
  virtual std::optional<Part> part(int replica, int64_t turn) = 0;
};

class Dealer final : public PartSource {
 public:
  Dealer(int64_t num_steps, int num_replicas)
      : num_parts_(num_steps * num_replicas), turns_(static_cast<std::size_t>(num_replicas)) {}

  std::optional<Part> part(int replica, int64_t turn) override {
    const std::lock_guard<std::mutex> lock(mutex_);
    Turns& own = turns_.at(static_cast<std::size_t>(replica));
    int64_t& number = own.parts[static_cast<std::size_t>(turn % kKeptTurns)];
    if (turn == own.count && next_ < num_parts_) {
      number = next_++;
      ++own.count;
    }
    if (turn >= own.count) {
      return std::nullopt;
    }
    MILLRACE_CHECK(own.count - turn <= kKeptTurns, "a rank is several steps behind its replica");
    const auto replicas = static_cast<int64_t>(turns_.size());
    return Part{number / replicas, static_cast<int>(number % replicas)};
  }

 private:
  // The flush keeps the ranks of a replica within one step of each other.
  static constexpr int64_t kKeptTurns = 4;
  struct Turns {
    int64_t count = 0;
    std::array<int64_t, kKeptTurns> parts{};  // of the latest turns, as a ring
  };

  const int64_t num_parts_;
  std::mutex mutex_;
  int64_t next_ = 0;
  std::vector<Turns> turns_;  // by replica
};

// The microbatches of a step whose forward each replica of a stage runs, ascending, as the lists of
// a schedule with a flush number them.
std::vector<std::vector<int64_t>> microbatches_by_replica(const LoweredSchedule& lowered,
                                                          int stage);

}  // namespace millrace
