// What a script adds to the passes of its calls: its own time, inputs and outputs, and the owners'
// memory. sim/script_step.h simulates the whole step. Pure functions.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/planning/sim/simulate.h"

namespace millrace {

// The processor time that a rank spends on each message that it sends or receives.
struct MessageCost {
  double per_message_s = 0;
  double per_byte_s = 0;
};

struct ScriptInput {
  double bytes = 0;               // of a whole batch, as it is sent
  bool is_streamed = false;       // by microbatch (call/input_stream.h)
  std::vector<int64_t> layers{};  // that read it; empty: every process gets it
};

// Ranks on one machine. When all compute at once, they reach this share of their speeds together.
struct SharedMachine {
  std::vector<int64_t> ranks;
  double share = 1;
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
  std::vector<ScriptInput> inputs{};
  int64_t output_bytes = 0;             // of a whole batch, that the script reads
  double gradient_share = 1;            // of their bytes that a codec leaves
  std::vector<MessageCost> messages{};  // by rank; empty: none
  std::vector<SharedMachine> machines{};
  bool allows_rings = true;    // see make_weight_buckets()
  bool allows_slices = false;  // see Plan::sliced_bytes
};

// Returns the load of a plan's unequal microbatches, or none.
PlanLoad load_of_sizes(const Plan& plan, const Profile& profile, const LoweredSchedule& lowered,
                       int64_t batch);

// Adds the owners' memory, and that of overlapping calls, to the simulation of one call's passes.
void add_script_memory(Simulation& simulation, const Plan& plan, const Profile& profile,
                       const PlanSimulation& run);

}  // namespace millrace
