#include "millrace/planning/sim/weight_traffic.h"

#include <algorithm>
#include <limits>
#include <map>
#include <set>
#include <string_view>
#include <utility>

#include "millrace/planning/sim/script_costs.h"

namespace millrace {
namespace {

int owner_of_layer(const Plan& plan, const PlanStage& stage, std::size_t layer) {
  return plan.weight_owners.empty() ? stage.ranks.front() : plan.weight_owners.at(layer);
}

// Adds the copies for the readers that do not hold a weight for their process. The owner does, or
// else the process's first reader.
void add_local_copies(std::vector<LocalCopy>& copies, const std::vector<int>& processes, int owner,
                      const std::vector<int>& readers, int64_t bytes, bool has_gradient) {
  std::map<int, int> sources = {{processes[owner], owner}};
  for (const int rank : readers) {
    if (const int source = sources.try_emplace(processes[rank], rank).first->second;
        source != rank) {
      copies.push_back({source, rank, static_cast<double>(bytes), has_gradient});
    }
  }
}

}  // namespace

std::vector<int> stage_of_each_layer(const Plan& plan, const Profile& profile) {
  std::map<std::string_view, int> by_name;
  for (int stage = 0; stage < plan.num_stages(); ++stage) {
    for (const std::string& layer : plan.stages[stage].layers) {
      by_name[layer] = stage;
    }
  }
  std::vector<int> stages;
  for (const LayerProfile& layer : profile.layers) {
    stages.push_back(by_name.at(layer.name));
  }
  return stages;
}

std::vector<int> first_ranks_of_processes(const Plan& plan, const PlanSimulation& run) {
  std::map<int, int> first_ranks;
  std::vector<int> by_rank;
  for (int rank = 0; rank < plan.workers; ++rank) {
    const int process = run.node_of_rank.empty() ? rank : run.node_of_rank.at(rank);
    by_rank.push_back(first_ranks.try_emplace(process, rank).first->second);
  }
  return by_rank;
}

std::vector<OwnedWeights> owned_weights(const Plan& plan, const Profile& profile,
                                        const std::vector<TiedWeight>& ties) {
  const std::vector<int> stages = stage_of_each_layer(plan, profile);
  const auto ranks_of = [&](std::size_t layer) -> const std::vector<int>& {
    return plan.stages[stages[layer]].ranks;
  };
  const auto index_of = [&profile](const std::string& name) -> std::size_t {
    return std::ranges::find(profile.layers, name, &LayerProfile::name) - profile.layers.begin();
  };
  std::vector<OwnedWeights> all;
  const auto add = [&](std::size_t layer, std::vector<int> readers, int64_t bytes, bool is_tied) {
    const LayerProfile& own = profile.layers[layer];
    std::ranges::sort(readers);
    all.push_back({.owner = owner_of_layer(plan, plan.stages[stages[layer]], layer),
                   .readers = std::move(readers),
                   .bytes = bytes,
                   .largest_bytes = std::min(bytes, own.largest_weight_bytes),
                   .layer = static_cast<int>(layer),
                   .is_tied = is_tied,
                   .update_s = own.update_s * static_cast<double>(bytes) /
                               static_cast<double>(std::max(bytes, own.parameter_bytes))});
    if (plan.sliced_bytes > 0 && all.back().largest_bytes >= plan.sliced_bytes) {
      std::vector<int> owners = ranks_of(layer);
      std::erase_if(owners, [&plan](int rank) { return plan.slice_shares.at(rank) == 0; });
      all.back().slice_owners = owners.size() > 1 ? owners : std::vector<int>();
    }
  };
  std::vector<int64_t> tied_bytes(profile.layers.size());
  std::map<std::pair<std::size_t, std::string>, std::pair<std::set<int>, int64_t>> tied;
  for (const TiedWeight& tie : ties) {
    const std::size_t first = index_of(tie.owner);
    const std::size_t user = index_of(tie.user);
    auto& [readers, bytes] = tied[{first, tie.name}];
    tied_bytes.at(first) += readers.empty() ? tie.bytes : 0;
    tied_bytes.at(user) += tie.bytes;
    bytes = tie.bytes;
    readers.insert_range(ranks_of(first));
    readers.insert_range(ranks_of(user));
  }
  for (const auto& [weight, use] : tied) {
    if (use.second > 0) {
      add(weight.first, {use.first.begin(), use.first.end()}, use.second, true);
    }
  }
  for (std::size_t layer = 0; layer < stages.size(); ++layer) {
    if (const int64_t bytes = profile.layers[layer].parameter_bytes - tied_bytes[layer];
        bytes > 0) {
      add(layer, ranks_of(layer), bytes, false);
    }
  }
  return all;
}

std::vector<OwnedWeights> owned_slices(const Plan& plan, const Profile& profile,
                                       const std::vector<TiedWeight>& ties) {
  std::vector<OwnedWeights> all;
  for (const OwnedWeights& group : owned_weights(plan, profile, ties)) {
    const auto add = [&](int owner, int64_t bytes) -> OwnedWeights& {
      OwnedWeights& part = all.emplace_back(group);
      part.owner = owner;
      part.bytes = bytes;
      part.largest_bytes = std::min(bytes, group.largest_bytes);
      part.update_s *= static_cast<double>(bytes) / static_cast<double>(group.bytes);
      return part;
    };
    int64_t shares = 0;
    for (const int rank : group.slice_owners) {
      shares += plan.slice_shares[rank];
    }
    for (const int rank : group.slice_owners) {
      add(rank, group.largest_bytes * plan.slice_shares[rank] / shares);
    }
    if (const int64_t rest = group.bytes - (shares > 0 ? group.largest_bytes : 0); rest > 0) {
      add(group.owner, rest).slice_owners.clear();
    }
  }
  return all;
}

WeightTraffic weight_traffic(const Plan& plan, const Profile& profile, const PlanSimulation& run) {
  constexpr int64_t kMostSimulatedBuckets = 64;
  const std::vector<int> processes = first_ranks_of_processes(plan, run);
  WeightTraffic traffic;
  std::vector<SharedWeight> shared;
  for (const OwnedWeights& group : owned_slices(plan, profile, run.ties)) {
    add_local_copies(traffic.local_copies, processes, group.owner, group.readers, group.bytes,
                     true);
    std::set<int> readers;
    for (const int rank : group.readers) {
      readers.insert(processes[rank]);
    }
    if (readers != std::set{processes[group.owner]}) {
      shared.push_back({.name = "",
                        .owner = processes[group.owner],
                        .readers = {readers.begin(), readers.end()},
                        .first_layer = group.layer,
                        .has_gradient = true,
                        .elements = group.bytes});
    }
  }
  traffic.buckets =
      make_weight_buckets(std::move(shared), plan.bucket_bytes,
                          run.script == nullptr || run.script->allows_rings, kMostSimulatedBuckets);
  traffic.message_bytes = static_cast<double>(
      plan.bucket_bytes > 0 ? plan.bucket_bytes
                            : bucket_bytes_for(std::numeric_limits<double>::infinity()));
  const std::vector<int> stages = stage_of_each_layer(plan, profile);
  for (std::size_t layer = 0; layer < stages.size(); ++layer) {
    const PlanStage& stage = plan.stages[stages[layer]];
    if (const int64_t bytes = profile.layers[layer].frozen_bytes; bytes > 0) {
      const int owner = owner_of_layer(plan, stage, layer);
      const int source = std::ranges::count(stage.ranks, owner) > 0 ? owner : stage.ranks.front();
      add_local_copies(traffic.local_copies, processes, source, stage.ranks, bytes, false);
    }
  }
  return traffic;
}

}  // namespace millrace
