// Moves the boundaries between stages to balance memory or time. The memory of a stage with other
// layers is extrapolated from a simulation, so the results are proposals to simulate.
#pragma once

#include <optional>
#include <vector>

#include "millrace/planning/planner/internal/chain_cuts.h"
#include "millrace/planning/planner/planner.h"

namespace millrace::internal {

// The plan with these layers in its stages.
Plan with_stage_ends(Plan plan, const StageEnds& ends, const Profile& profile);

// The plans that differ from this one by one layer at one boundary.
std::vector<Plan> neighbouring_cuts(const Plan& plan, const Profile& profile);

class StageBalance {
 public:
  // `memory`: the peak of one rank of each stage of `plan`, or empty if only time matters.
  StageBalance(const Plan& plan, const std::vector<MemoryUse>& memory, const PlanRequest& request);

  // As SimulatedPlan::load.
  double load(const StageEnds& ends) const;
  // The cuts with the least load.
  StageEnds smallest() const;
  // The cuts whose slowest stage is fastest, among those within this load.
  std::optional<StageEnds> fastest(double max_load) const;

 private:
  // A stage's bytes are linear in its layers' parameter bytes, frozen bytes and activation bytes.
  struct StageModel {
    double per_parameter_byte = 0;
    double per_frozen_byte = 0;
    double per_activation_byte = 0;
    double fixed_bytes = 0;
    double relative_memory = 1;
    double speed = 1;  // of all its replicas together
  };

  void calibrate(const Plan& plan, const std::vector<MemoryUse>& memory,
                 const PlanRequest& request);
  double stage_load(int stage, int first, int end) const;

  std::vector<StageModel> stages_;
  // Sums over the layers before each index.
  std::vector<double> parameter_bytes_{0};
  std::vector<double> frozen_bytes_{0};
  std::vector<double> activation_bytes_{0};
  std::vector<double> compute_s_{0};
};

}  // namespace millrace::internal
