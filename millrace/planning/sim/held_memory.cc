#include "millrace/planning/sim/held_memory.h"

#include <algorithm>
#include <map>
#include <set>
#include <string>
#include <string_view>

#include "millrace/planning/schedule/placed_schedules.h"
#include "millrace/planning/sim/frozen_memory.h"

namespace millrace {
namespace {

std::map<std::string, int> stages_by_layer(const Plan& plan) {
  std::map<std::string, int> stages;
  for (int stage = 0; stage < plan.num_stages(); ++stage) {
    for (const std::string& layer : plan.stages[stage].layers) {
      stages[layer] = stage;
    }
  }
  return stages;
}

// Gives each rank's first stage all the frozen bytes that the rank holds.
void count_frozen_bytes_by_rank(std::vector<StageCost>& costs, const Plan& plan,
                                const Profile& profile) {
  const std::vector<int> ranks = ranks_of_layers(plan, profile);
  const std::vector<bool> streamed = streamed_flags(plan, profile);
  std::set<int> counted;
  for (int stage = 0; stage < plan.num_stages(); ++stage) {
    const int rank = plan.stages[stage].ranks.front();
    costs[stage].frozen_bytes =
        counted.insert(rank).second ? held_frozen_bytes(profile, ranks, streamed, rank) : 0;
  }
}

int64_t temporary_bytes(const Plan& plan, const Profile& profile, int rank,
                        const RankOverhead& overhead) {
  if (overhead.largest_weight_copies == 0 && overhead.weight_copies == 0) {
    return 0;
  }
  std::set<std::string_view> own;
  for (const int stage : plan.stages_of_rank(rank)) {
    own.insert(plan.stages[stage].layers.begin(), plan.stages[stage].layers.end());
  }
  int64_t largest = 0;
  int64_t all = 0;
  for (const LayerProfile& layer : profile.layers) {
    if (own.contains(layer.name)) {
      largest = std::max(largest, layer.largest_weight_bytes);
      all += layer.parameter_bytes;
    }
  }
  return overhead.largest_weight_copies * largest + overhead.weight_copies * all;
}

}  // namespace

int64_t held_frozen_bytes(const Profile& profile, const std::vector<int>& ranks,
                          const std::vector<bool>& streamed, int rank) {
  std::vector<const LayerProfile*> held;
  std::vector<const LayerProfile*> passing;
  for (std::size_t layer = 0; layer < ranks.size(); ++layer) {
    if (ranks[layer] == rank) {
      (streamed[layer] ? passing : held).push_back(&profile.layers[layer]);
    }
  }
  const std::size_t resident = held.size();
  int64_t most = total_frozen_bytes(held);
  for (std::size_t next = 0; next < passing.size(); ++next) {
    held.resize(resident);
    held.push_back(passing[next]);
    if (next > 0) {
      held.push_back(passing[next - 1]);
    }
    most = std::max(most, total_frozen_bytes(held));
  }
  return most;
}

std::vector<int> ranks_of_layers(const Plan& plan, const Profile& profile) {
  const std::map<std::string, int> stages = stages_by_layer(plan);
  std::vector<int> ranks;
  for (const LayerProfile& layer : profile.layers) {
    ranks.push_back(plan.stages[stages.at(layer.name)].ranks.front());
  }
  return ranks;
}

std::vector<bool> streamed_flags(const Plan& plan, const Profile& profile) {
  const std::set<std::string> names(plan.streamed_layers.begin(), plan.streamed_layers.end());
  std::vector<bool> streamed;
  for (const LayerProfile& layer : profile.layers) {
    streamed.push_back(names.contains(layer.name));
  }
  return streamed;
}

void share_weights(std::vector<StageCost>& costs, const Plan& plan, const Profile& profile,
                   const PlanSimulation& run) {
  if (std::ranges::any_of(costs, [](const StageCost& cost) { return cost.frozen_bytes > 0; })) {
    if (run.borrows_weights && is_placed_schedule(plan.schedule)) {
      count_frozen_bytes_by_rank(costs, plan, profile);
    }
    for (std::size_t s = 0; s < plan.stages.size(); ++s) {
      costs[s].frozen_bytes /= frozen_weight_sharers(plan.stages[s], run);
    }
  }
  if (!run.borrows_weights) {
    return;
  }
  const std::map<std::string, int> stages = stages_by_layer(plan);
  for (const TiedWeight& tie : run.ties) {
    const int owner = stages.at(tie.owner);
    const int user = stages.at(tie.user);
    if (owner != user && plan.stages[owner].ranks == plan.stages[user].ranks) {
      StageCost& cost = costs[user];
      cost.borrowed_bytes = std::min(cost.parameter_bytes, cost.borrowed_bytes + tie.bytes);
    }
  }
  // Replicas that are threads read the same weights too.
  for (std::size_t s = 0; run.script == nullptr && s < plan.stages.size(); ++s) {
    const int64_t owned = costs[s].parameter_bytes - costs[s].borrowed_bytes;
    costs[s].borrowed_bytes += owned - owned / std::ssize(plan.stages[s].ranks);
  }
}

void correct_peaks(Simulation& simulation, const Plan& plan, const Profile& profile,
                   const PlanSimulation& run) {
  // Such replicas add up their gradients layer by layer (call/internal/call_gradients.h).
  if (run.borrows_weights && run.script == nullptr && plan.num_stages() == 1 &&
      plan.microbatches == 1) {
    for (RankSimulation& rank : simulation.ranks) {
      rank.memory.gradient_bytes /= std::ssize(plan.stages.front().ranks);
    }
  }
  const std::vector<RankOverhead>& overhead = run.overhead;
  for (int rank = 0; rank < std::min(std::ssize(overhead), std::ssize(simulation.ranks)); ++rank) {
    MemoryUse& memory = simulation.ranks[rank].memory;
    memory.temporary_bytes = temporary_bytes(plan, profile, rank, overhead[rank]);
    memory.process_bytes = overhead[rank].process_bytes;
  }
}

}  // namespace millrace
