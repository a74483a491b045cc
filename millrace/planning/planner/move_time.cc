#include "millrace/planning/planner/move_time.h"

#include <algorithm>
#include <vector>

#include "millrace/planning/sim/script_costs.h"
#include "millrace/planning/sim/weight_traffic.h"

namespace millrace {

double move_s(const Plan& from, const Plan& to, const Profile& profile, const Cluster& cluster,
              const PlanSimulation& run) {
  const ScriptCosts* script = run.script.get();
  std::vector<double> sending_s(cluster.num_devices());
  std::vector<double> receiving_s(cluster.num_devices());
  const auto add = [&](int sender, int receiver, int64_t bytes) {
    if (sender == receiver) {
      return;
    }
    double byte_s = 1 / cluster.bandwidth_between(sender, receiver);
    if (script != nullptr && !script->messages.empty()) {
      byte_s = std::max(
          {byte_s, script->messages[sender].per_byte_s, script->messages[receiver].per_byte_s});
    }
    sending_s[sender] += byte_s * static_cast<double>(bytes);
    receiving_s[receiver] += byte_s * static_cast<double>(bytes);
  };
  const std::vector<OwnedWeights> before = owned_weights(from, profile, run.ties);
  const std::vector<OwnedWeights> after = owned_weights(to, profile, run.ties);
  for (std::size_t index = 0; index < before.size(); ++index) {
    const OwnedWeights& old = before[index];
    const int64_t copies = 1 + run.optimizer_buffers;
    const bool is_sliced = !old.slice_owners.empty() || !after[index].slice_owners.empty();
    add(old.owner, after[index].owner, copies * (old.bytes - (is_sliced ? old.largest_bytes : 0)));
    if (is_sliced &&
        (old.slice_owners != after[index].slice_owners || from.slice_shares != to.slice_shares)) {
      // It is joined in the script, and only then sent again.
      const int worker =
          std::ranges::max(old.slice_owners.empty() ? after[index].slice_owners : old.slice_owners);
      add(0, worker, 2 * copies * old.largest_bytes);
    }
  }
  const std::vector<int> old_stages = stage_of_each_layer(from, profile);
  const std::vector<int> new_stages = stage_of_each_layer(to, profile);
  for (std::size_t layer = 0; layer < profile.layers.size(); ++layer) {
    for (const int rank : to.stages[new_stages[layer]].ranks) {
      if (!std::ranges::contains(from.stages[old_stages[layer]].ranks, rank)) {
        add(0, rank, profile.layers[layer].frozen_bytes);
      }
    }
  }
  return std::max(std::ranges::max(sending_s), std::ranges::max(receiving_s));
}

}  // namespace millrace
