#include "millrace/methods/cloud/autoscaler.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <numeric>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/random.h"
#include "millrace/methods/cloud/cost.h"

namespace millrace::cloud {
namespace {

constexpr double kMaxRequests = 1e7;
constexpr int64_t kMaxIntervals = 10'000'000;

// The first machines of a cluster, and when each of their devices is free.
class Fleet {
 public:
  Fleet(const Cluster& cluster, int machines) : cluster_(cluster) { resize(machines, 0); }

  int machines() const { return machines_; }
  double capacity() const { return capacity_; }  // the sum of the devices' speeds
  double per_hour() const { return per_hour_; }
  double next_free_s() const { return free_.front().first; }

  void resize(int machines, double ready_s) {
    const Prices& prices = cluster_.prices.value();
    const int devices = machines * prices.machine_devices;
    std::erase_if(free_, [devices](const Slot& slot) { return slot.second >= devices; });
    for (int device = machines_ * prices.machine_devices; device < devices; ++device) {
      free_.emplace_back(ready_s, device);
    }
    std::ranges::make_heap(free_, std::greater<>());
    machines_ = machines;
    per_hour_ = prices.per_hour(machines);
    capacity_ = 0;
    for (int device = 0; device < devices; ++device) {
      capacity_ += cluster_.speed_of(device);
    }
  }

  // Gives a request to the device that is free first, and returns when it ends.
  double serve(double start_s, double service_s) {
    std::ranges::pop_heap(free_, std::greater<>());
    const double end_s = start_s + service_s / cluster_.speed_of(free_.back().second);
    free_.back().first = end_s;
    std::ranges::push_heap(free_, std::greater<>());
    return end_s;
  }

 private:
  using Slot = std::pair<double, int>;  // time and device

  const Cluster& cluster_;
  std::vector<Slot> free_;  // a heap, earliest first
  int machines_ = 0;
  double capacity_ = 0;
  double per_hour_ = 0;
};

// Serves the requests that can start before `end_s`.
void serve_until(double end_s, const ServiceLoad& load, Fleet& fleet,
                 std::vector<double>& latencies_s) {
  while (latencies_s.size() < load.arrivals_s.size()) {
    const double arrival_s = load.arrivals_s[latencies_s.size()];
    const double start_s = std::max(arrival_s, fleet.next_free_s());
    if (start_s >= end_s) {
      return;
    }
    latencies_s.push_back(fleet.serve(start_s, load.service_s) - arrival_s);
  }
}

// Seconds of work per second in the interval that ends now, with `served` requests started.
double demand_at(double now_s, double interval_s, const ServiceLoad& load, int64_t served) {
  const auto arrived_before = [&load](double time_s) -> int64_t {
    return std::ranges::lower_bound(load.arrivals_s, time_s) - load.arrivals_s.begin();
  };
  const int64_t requests =
      arrived_before(now_s) - std::min(served, arrived_before(now_s - interval_s));
  return static_cast<double>(requests) * load.service_s / interval_s;
}

}  // namespace

std::vector<double> poisson_arrivals(const std::vector<double>& requests_per_s, double period_s,
                                     uint64_t seed) {
  const double expected =
      period_s * std::accumulate(requests_per_s.begin(), requests_per_s.end(), 0.0);
  if (expected > kMaxRequests) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("expected at most {:g} requests, found {:g}; lower --load or --period-s",
                    kMaxRequests, expected));
  }
  const RandomKey key = RandomKey(seed).with("arrivals");
  uint64_t draws = 0;
  std::vector<double> arrivals_s;
  for (std::size_t period = 0; period < requests_per_s.size(); ++period) {
    const double rate = requests_per_s[period];
    double offset_s = 0;
    while (rate > 0) {
      offset_s -= std::log1p(-key.uniform(draws++)) / rate;
      if (offset_s >= period_s) {
        break;
      }
      arrivals_s.push_back(static_cast<double>(period) * period_s + offset_s);
    }
  }
  return arrivals_s;
}

int machines_for_demand(const Cluster& cluster, const ScalingPolicy& policy, double busy_devices) {
  const double target = (policy.up + policy.down) / 2;
  int devices = 1;
  double capacity = cluster.speed_of(0);
  while (devices < cluster.num_devices() && capacity * target < busy_devices) {
    capacity += cluster.speed_of(devices++);
  }
  return cluster.prices.value().machines_for(devices);
}

ServiceResult simulate_service(const ServiceLoad& load, const Cluster& cluster,
                               const ScalingPolicy& policy, int machines) {
  if (policy.down >= policy.up) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected --down below --up, found {} and {}", policy.down, policy.up));
  }
  Fleet fleet(cluster, machines);
  ServiceResult result;
  result.events.push_back({0, machines});
  for (int64_t interval = 1; interval <= kMaxIntervals; ++interval) {
    const double now_s = static_cast<double>(interval) * policy.interval_s;
    serve_until(now_s, load, fleet, result.latencies_s);
    result.cost += fleet.per_hour() * policy.interval_s / kSecondsPerHour;
    if (now_s >= load.duration_s && result.latencies_s.size() == load.arrivals_s.size()) {
      return result;
    }
    const double demand = demand_at(now_s, policy.interval_s, load, std::ssize(result.latencies_s));
    const double utilization = demand / fleet.capacity();
    if (policy.fixed || (utilization >= policy.down && utilization <= policy.up)) {
      continue;
    }
    if (const int wanted = machines_for_demand(cluster, policy, demand);
        wanted != fleet.machines()) {
      fleet.resize(wanted, now_s + policy.startup_s);
      result.events.push_back({now_s, wanted});
    }
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("the requests are not served within {} intervals; raise --interval-s, or "
                          "lower --load or --period-s",
                          kMaxIntervals));
}

}  // namespace millrace::cloud
