// The simulator takes all microbatches to be equal. Where they are not, a method gives it a
// MicrobatchLoad, which works out each microbatch's time and bytes for any plan. Planners pass the
// load on unchanged in PlanSimulation.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "millrace/core/schedule.h"

namespace millrace {

struct ReplicaLoad {
  double stash_factor = 1;  // multiplies the saved activations
  int64_t store_bytes = 0;  // see StageCost
};

// How the microbatches of a stage differ from its StageCost.
struct LoadOfStage {
  // Relative computing times, by step and then by microbatch. They repeat over the steps.
  std::vector<double> durations{};
  std::vector<ReplicaLoad> replicas{};
  // By microbatch of a step: what goes to a later stage. Empty: as the profile says.
  std::vector<int64_t> output_bytes{};
  // By microbatch of a step, then by replica: the halo rows that this replica needs. Empty: none.
  std::vector<std::vector<int64_t>> halo_bytes{};
};

struct PlanLoad {
  std::vector<LoadOfStage> stages{};  // empty: all microbatches are equal
  // The microbatch size to which the profile is scaled, if it is not LoadRequest::samples.
  std::optional<double> samples{};
  int64_t distinct_steps = 0;  // that the durations cover; 0: every step is the same
};

struct LoadRequest {
  const Plan& plan;
  const Profile& profile;
  const LoweredSchedule& lowered;
  double samples = 1;      // of a microbatch, if the batch is divided evenly
  bool on_demand = false;  // see SimulationInput
};

class MicrobatchLoad {
 public:
  virtual ~MicrobatchLoad() = default;

  // A pure function. Throws Error(kInvalidArgument) if the load does not fit the plan.
  virtual PlanLoad of_plan(const LoadRequest& request) const = 0;
};

}  // namespace millrace
