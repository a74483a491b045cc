// What a run costs on rented machines, and the cheapest way to meet a deadline. Simulated.
//
// Covers the cost analysis of Mungoli, "Scalable, Distributed AI Frameworks", 2023. That survey
// gives no method, so the model is our own: all machines are billed from the start to the last
// save, and the interruption of one restarts the whole job.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/core/cluster.h"
#include "millrace/core/plan.h"
#include "millrace/planning/planner/planner.h"

namespace millrace::cloud {

inline constexpr double kSecondsPerHour = 3600;

// Throws Error(kInvalidArgument) if the file has no [price] table.
Cluster read_priced_cluster(const std::string& file);

struct RunLength {
  int64_t steps = 1;
  double startup_s = 0;
  double save_s = 0;
};

// One plan on one market.
struct Offer {
  Plan plan{};
  int machines = 1;
  bool spot = false;
  double step_s = 0;
  int64_t checkpoint_steps = 0;  // the interval of least cost; 0: one save, at the end
  double interruptions = 0;      // expected
  double expected_s = 0;
  double p95_s = 0;  // 95% of the simulated runs finish within it
  double cost = 0;   // expected
};

struct Offers {
  std::vector<Offer> all;
  std::vector<std::string> notes;  // what was left out, and why
};

// Adds the plan on demand and, if there are any, on spot machines. It rents the machines that hold
// the plan's workers.
void add_offers(const Plan& plan, double step_s, const Prices& prices, const RunLength& length,
                Offers& offers);

// The offers of planner `auto` on the first 1, 2, 3, 4, 6, 8, 12, ... and all machines of the
// request's cluster, which must have prices. The request's `workers` is not read. Throws the
// planner's last error if it finds no plan at all.
Offers compare_machine_counts(const PlanRequest& request, const RunLength& length);

// The cheapest offer whose p95_s is within the deadline; of equal ones, the fastest. Throws
// Error(kInvalidArgument) with the shortest time if there is none.
const Offer& cheapest(const std::vector<Offer>& offers, std::optional<double> deadline_s);

}  // namespace millrace::cloud
