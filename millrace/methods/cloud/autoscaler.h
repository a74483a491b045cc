// Simulates a threshold autoscaler for a service that answers requests with a trained model.
//
// Mungoli, "Scalable, Distributed AI Frameworks", 2023, names autoscaling but gives no method, so
// the policy is our own. Requests wait in one queue, and each device serves one at a time.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/core/cluster.h"

namespace millrace::cloud {

// Ascending arrival times of a Poisson process whose rate is constant in each period. Throws
// Error(kInvalidArgument) if there would be too many to simulate.
std::vector<double> poisson_arrivals(const std::vector<double>& requests_per_s, double period_s,
                                     uint64_t seed);

struct ServiceLoad {
  std::vector<double> arrivals_s{};  // ascending
  double service_s = 0;              // of one request on a device of relative speed 1
  double duration_s = 0;             // machines are rented at least so long
};

// After every interval, utilization is the work that arrived in it, plus older work that still
// waits, over the capacity of the rented machines. Beyond a threshold, the number of machines
// becomes the least that brings utilization to the middle of the thresholds.
struct ScalingPolicy {
  double up = 0.8;
  double down = 0.4;
  double interval_s = 30;
  double startup_s = 0;  // a new machine is billed at once, and serves after this time
  bool fixed = false;    // never changes the number of machines
};

// The least machines that serve `busy_devices` seconds of work per second at that middle
// utilization; at least one, and at most all.
int machines_for_demand(const Cluster& cluster, const ScalingPolicy& policy, double busy_devices);

struct ScalingEvent {
  double time_s = 0;
  int machines = 0;
  bool operator==(const ScalingEvent&) const = default;
};

struct ServiceResult {
  std::vector<double> latencies_s;   // by request: waiting and service
  std::vector<ScalingEvent> events;  // the first is at time 0
  double cost = 0;                   // at on-demand prices, in whole intervals
};

// Starts with `machines` that are ready, and runs until no request waits. A released machine
// finishes its current requests free of charge. The cluster must have prices. Throws
// Error(kInvalidArgument) for thresholds in the wrong order, and for too many intervals.
ServiceResult simulate_service(const ServiceLoad& load, const Cluster& cluster,
                               const ScalingPolicy& policy, int machines);

}  // namespace millrace::cloud
