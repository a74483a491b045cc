// What a script's step costs beside the passes of its calls: the script's own time, the transfer of
// inputs and outputs, the exchange of weights and gradients, and the owners' updates. The passes of
// one call are simulated event by event, and these are added by formula. Pure functions.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/sim/simulate.h"

namespace millrace {

// The processor time that a rank spends on each message that it sends or receives.
struct MessageCost {
  double per_message_s = 0;
  double per_byte_s = 0;
};

struct ScriptCosts {
  double call_s = 0;                   // of the script itself, in each call
  double call_s_per_worker = 0;        // for each other process that takes part
  double step_s_per_handle_layer = 0;  // for the optimizer, if a worker owns the layer's weights
  double update_factor = 1;            // the optimizer's time over the profile's update_s
  int calls = 1;                       // of each step
  // Whether the workers may sum the gradients of a step's calls, and so exchange them once.
  bool sums_calls = false;
  bool may_overlap_calls = false;  // see Plan::pending_calls
  bool delays = false;             // a step's backward passes and exchange run behind the next step
  int64_t input_bytes = 0;         // of a whole batch
  int64_t output_bytes = 0;        // that the script reads, with their gradients
  double gradient_share = 1;       // of their bytes that a codec leaves
  std::vector<MessageCost> messages{};  // by rank; empty: none
};

// Returns the load of a plan's unequal microbatches, or none.
PlanLoad load_of_sizes(const Plan& plan, const Profile& profile, const LoweredSchedule& lowered,
                       int64_t batch);

// Turns the simulation of one call's passes into that of a step, in step_s and in memory.
void add_script_costs(Simulation& simulation, const Plan& plan, const Profile& profile,
                      const Cluster& cluster, const PlanSimulation& run);

// Returns the bytes of weights and gradients that each rank sends to other processes in a step.
std::vector<double> exchanged_bytes_by_rank(const Plan& plan, const Profile& profile,
                                            const PlanSimulation& run);

}  // namespace millrace
