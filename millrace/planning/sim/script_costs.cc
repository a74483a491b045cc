#include "millrace/planning/sim/script_costs.h"

#include <algorithm>
#include <map>
#include <numeric>

#include "millrace/planning/sim/weight_traffic.h"

namespace millrace {
namespace {

double pass_seconds_of(const StageCost& cost) {
  return cost.forward_s + cost.recompute_s + cost.input_gradient_s + cost.weight_gradient_s;
}

// The passes' simulation has given every reader a whole optimizer state. Only the owner has one,
// and also receives the others' gradients.
void count_owners_memory(Simulation& simulation, const std::vector<OwnedWeights>& groups,
                         const PlanSimulation& run) {
  for (int rank = 0; rank < std::ssize(simulation.ranks); ++rank) {
    MemoryUse& memory = simulation.ranks[rank].memory;
    int64_t owned = 0;
    int64_t largest = 0;
    int64_t held = 0;
    for (const OwnedWeights& group : groups) {
      const bool reads = std::ranges::count(group.readers, rank) > 0;
      const int64_t others = std::ssize(group.readers) - (reads ? 1 : 0);
      held += reads || group.owner == rank ? group.bytes : 0;
      if (group.owner == rank) {
        owned += group.bytes;
        largest = std::max(largest, group.largest_bytes);
        memory.weight_bytes += reads && group.slice_owners.empty() ? 0 : group.bytes;
        memory.gradient_bytes += others * group.bytes;
      }
    }
    // Relays sum the gradients of an owner that has more than its share.
    memory.gradient_bytes = std::min(memory.gradient_bytes, 3 * held);
    memory.optimizer_bytes = run.optimizer_buffers * owned;
    if (rank < std::ssize(run.overhead)) {
      const RankOverhead& overhead = run.overhead[rank];
      memory.temporary_bytes =
          overhead.largest_weight_copies * largest + overhead.weight_copies * held;
    }
    if (run.script->delays) {  // two versions beside the owner's, and the previous gradients
      memory.weight_bytes += held + owned;
      memory.gradient_bytes += owned;
    }
  }
}

}  // namespace

PlanLoad load_of_sizes(const Plan& plan, const Profile& profile, const LoweredSchedule& lowered,
                       int64_t batch) {
  const std::vector<int64_t>& sizes = plan.microbatch_sizes;
  if (std::ssize(sizes) != lowered.microbatches_per_step) {
    return {};
  }
  const double mean_size = static_cast<double>(std::reduce(sizes.begin(), sizes.end())) /
                           static_cast<double>(sizes.size());
  const double even_samples = static_cast<double>(batch) / static_cast<double>(sizes.size());
  const std::vector<StageCost> even = stage_costs(plan, profile, even_samples);
  std::map<int64_t, std::vector<StageCost>> costs = {{0, std::vector<StageCost>(even.size())}};
  for (const int64_t size : sizes) {
    if (!costs.contains(size)) {
      costs[size] =
          stage_costs(plan, profile, even_samples * static_cast<double>(size) / mean_size);
    }
  }
  PlanLoad load;
  for (int stage = 0; stage < plan.num_stages(); ++stage) {
    LoadOfStage& own = load.stages.emplace_back();
    const double even_s = pass_seconds_of(even[stage]);
    for (const int64_t size : sizes) {
      own.durations.push_back(even_s > 0 ? pass_seconds_of(costs[size][stage]) / even_s : 1);
    }
    for (const int rank : lowered.stage_ranks[stage]) {
      int64_t largest = 0;
      for (const Action& action : lowered.ranks[rank]) {
        if (action.kind == ActionKind::kForward) {
          largest = std::max(largest, sizes[action.first]);
        }
      }
      own.replicas.push_back({.stash_factor = static_cast<double>(largest) / mean_size});
    }
  }
  return load;
}

void add_script_memory(Simulation& simulation, const Plan& plan, const Profile& profile,
                       const PlanSimulation& run) {
  count_owners_memory(simulation, owned_slices(plan, profile, run.ties), run);
  for (RankSimulation& rank : simulation.ranks) {
    rank.memory.stash_bytes *= 1 + plan.pending_calls;
  }
}

}  // namespace millrace
