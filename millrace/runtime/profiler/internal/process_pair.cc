#include "millrace/runtime/profiler/internal/process_pair.h"

#include <ATen/ops/full.h>
#include <ATen/ops/mm.h>
#include <ATen/ops/ones.h>

#include <algorithm>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/median.h"
#include "millrace/model/device/copies.h"

namespace millrace::internal {
namespace {

constexpr int kPairRepeats = 5;

// Work of a given length for one core, a product of small matrices at a time.
class Work {
 public:
  explicit Work(double seconds) : limit_s_(10 * seconds) {
    constexpr int kTries = 20;
    run(kTries);  // caches warm up
    std::vector<double> seconds_each;
    for (int i = 0; i < kTries; ++i) {
      seconds_each.push_back(run(1));
    }
    count_ = std::max(1, static_cast<int>(seconds / std::max(median(seconds_each), 1e-7)));
  }

  double run() { return run(count_); }

 private:
  double run(int count) {
    const double start_s = monotonic_s();
    for (int i = 0; i < count && monotonic_s() - start_s < limit_s_; ++i) {
      at::mm_out(product_, factor_, factor_);
    }
    return monotonic_s() - start_s;
  }

  // On busy cores, each product's threads may wait for a time slice while the peer's timeout runs.
  double limit_s_;
  at::Tensor factor_ = at::full({128, 128}, 0.01);
  at::Tensor product_ = at::ones({128, 128});
  int count_ = 1;
};

}  // namespace

double ProcessPair::latency_s() {
  // Fewer over a link that is far, where each is long beside what disturbs it.
  constexpr int kFirstRounds = 5;
  constexpr double kMostRounds = 100;
  constexpr double kLongEnoughS = 0.1;
  const double first_s = agree(round_trips_s(ones(1), kFirstRounds, true) / kFirstRounds, false);
  const auto rounds =
      static_cast<int>(std::clamp(kLongEnoughS / first_s, 1.0 * kFirstRounds, kMostRounds));
  std::vector<double> results;
  for (int repeat = 0; repeat < kPairRepeats; ++repeat) {
    results.push_back(round_trips_s(ones(1), rounds, true) / (2 * rounds));
  }
  return median(results);
}

std::pair<double, double> ProcessPair::probe() {
  constexpr int kRoundTrips = 7;
  constexpr int kTransfers = 3;
  std::vector<double> round_trips;
  for (int round = 0; round < kRoundTrips; ++round) {
    round_trips.push_back(round_trips_s(ones(1), 1, true));
  }
  const double latency_s = median(round_trips) / 2;
  return {latency_s, median_bandwidth(latency_s, kTransfers)};
}

double ProcessPair::bandwidth(double latency_s) {
  return median_bandwidth(latency_s, kPairRepeats);
}

double ProcessPair::median_bandwidth(double latency_s, int repeats) {
  // Long enough that the start of a transfer does not count, and that a slow link is not kept
  // busy for seconds.
  constexpr double kLongEnoughS = 0.02;
  const int64_t most_elements = device_.is_cuda() ? 1 << 24 : 1 << 21;
  for (int64_t elements = 1 << 16;; elements *= 4) {
    const at::Tensor load = ones(elements);
    std::vector<double> results;
    for (int repeat = 0; repeat < repeats; ++repeat) {
      results.push_back(round_trips_s(load, 1, false) - 2 * latency_s);
    }
    const double seconds = agree(std::max(median(results), 1e-9), false);
    if (seconds >= kLongEnoughS || elements >= most_elements) {
      return static_cast<double>(elements) * 4 / seconds;
    }
  }
}

ProcessPair::SendCost ProcessPair::send_cost(double bandwidth_bytes_per_s) {
  constexpr int kRounds = 15;
  constexpr double kTransferS = 0.008;
  constexpr double kMostBytes = 1 << 20;
  constexpr double kLeastBytes = 1 << 14;
  const double bytes = std::clamp(bandwidth_bytes_per_s * kTransferS, kLeastBytes, kMostBytes);
  const at::Tensor number = ones(1);
  const at::Tensor load = ones(static_cast<int64_t>(bytes) / 4);

  std::vector<double> calls_s;
  for (int round = 0; round < 4 * kRounds; ++round) {
    const MessageTag tag = next_tag();
    const double start_s = monotonic_s();
    comm_.send(other_, tag, number);
    calls_s.push_back(monotonic_s() - start_s);
    comm_.receive(other_, tag, nullptr, nullptr);
  }
  // Longer than the transfer, so that all of it falls into the work.
  Work work(1.5 * bytes / bandwidth_bytes_per_s + 0.003);
  std::vector<double> loaded_s;
  std::vector<double> free_s;
  for (int round = 0; round < 2 * kRounds; ++round) {
    meet();
    const bool sends = round % 2 == 1;
    const MessageTag tag = next_tag();
    const double start_s = monotonic_s();
    if (sends) {
      comm_.send(other_, tag, load);
    }
    work.run();
    (sends ? loaded_s : free_s).push_back(monotonic_s() - start_s);
    if (sends) {
      comm_.receive(other_, tag, nullptr, nullptr);
    }
  }
  SendCost cost;
  cost.per_message_s = agree(median(calls_s), true);
  const double held_s = agree(median(loaded_s) - median(free_s), true);
  cost.per_byte_s = std::max(0.0, held_s - cost.per_message_s) / static_cast<double>(load.nbytes());
  return cost;
}

at::Tensor ProcessPair::ones(int64_t elements) const {
  return at::ones({elements}, at::TensorOptions(device_));
}

double ProcessPair::round_trips_s(const at::Tensor& load, int rounds, bool same_back) {
  synchronize(device_);
  const double start_s = monotonic_s();
  for (int i = 0; i < rounds; ++i) {
    const MessageTag there = next_tag();
    const MessageTag back = next_tag();
    if (serves_) {
      comm_.send(other_, there, load);
      on_device(comm_.receive(other_, back, nullptr, nullptr), device_);
    } else {
      on_device(comm_.receive(other_, there, nullptr, nullptr), device_);
      comm_.send(other_, back, same_back ? load : ones(1));
    }
  }
  synchronize(device_);
  return monotonic_s() - start_s;
}

// Both come out at nearly the same time.
void ProcessPair::meet() {
  const MessageTag tag = next_tag();
  comm_.send(other_, tag, at::ones({1}));
  comm_.receive(other_, tag, nullptr, nullptr);
}

// The larger one of both sides' values, or that of the side that serves.
double ProcessPair::agree(double own, bool larger) {
  const MessageTag tag = next_tag();
  comm_.send(other_, tag, at::full({1}, own, at::kDouble));
  const double theirs = *comm_.receive(other_, tag, nullptr, nullptr).data_ptr<double>();
  if (larger) {
    return std::max(own, theirs);
  }
  return serves_ ? own : theirs;
}

}  // namespace millrace::internal
