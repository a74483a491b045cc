#include "millrace/sim/weight_traffic.h"

#include <algorithm>
#include <cmath>
#include <set>
#include <string_view>

#include "millrace/core/weight_relay.h"

namespace millrace {
namespace {

// Returns the stage of each of the profile's layers.
std::vector<const PlanStage*> stage_of_each_layer(const Plan& plan, const Profile& profile) {
  std::map<std::string_view, const PlanStage*> by_name;
  for (const PlanStage& stage : plan.stages) {
    for (const std::string& layer : stage.layers) {
      by_name[layer] = &stage;
    }
  }
  std::vector<const PlanStage*> stages;
  for (const LayerProfile& layer : profile.layers) {
    stages.push_back(by_name.at(layer.name));
  }
  return stages;
}

int owner_of_layer(const Plan& plan, const PlanStage& stage, std::size_t layer) {
  return plan.weight_owners.empty() ? stage.ranks.front() : plan.weight_owners.at(layer);
}

int process_of_rank(const PlanSimulation& run, int rank) {
  return run.node_of_rank.empty() ? rank : run.node_of_rank.at(rank);
}

// Returns the rank that holds a weight for each process that reads it: the owner, or else the
// process's first reader.
std::map<int, int> holders_by_process(int owner, const std::vector<int>& readers,
                                      const PlanSimulation& run) {
  std::map<int, int> holders = {{process_of_rank(run, owner), owner}};
  for (const int rank : readers) {
    holders.try_emplace(process_of_rank(run, rank), rank);
  }
  return holders;
}

void add_local_copies(Flows& flows, const std::map<int, int>& holders,
                      const std::vector<int>& readers, int64_t bytes, const PlanSimulation& run) {
  for (const int rank : readers) {
    if (const int holder = holders.at(process_of_rank(run, rank)); holder != rank && bytes > 0) {
      flows[{holder, rank}].bytes += static_cast<double>(bytes);
    }
  }
}

void add_messages(Flows& flows, int from, int to, double bytes) {
  Flow& flow = flows[{from, to}];
  flow.bytes += bytes;
  flow.messages += std::ceil(bytes / kWeightMessageBytes);
}

}  // namespace

std::vector<OwnedWeights> owned_weights(const Plan& plan, const Profile& profile,
                                        const std::vector<TiedWeight>& ties) {
  const std::vector<const PlanStage*> stages = stage_of_each_layer(plan, profile);
  const auto index_of = [&profile](const std::string& name) -> std::size_t {
    return std::ranges::find(profile.layers, name, &LayerProfile::name) - profile.layers.begin();
  };
  std::map<std::pair<int, std::vector<int>>, OwnedWeights> groups;
  const auto add = [&](std::size_t layer, const std::set<int>& readers,
                       int64_t bytes) -> OwnedWeights& {
    const LayerProfile& own = profile.layers[layer];
    const int owner = owner_of_layer(plan, *stages[layer], layer);
    const std::vector<int> sorted(readers.begin(), readers.end());
    OwnedWeights& group = groups.try_emplace({owner, sorted}, owner, sorted).first->second;
    group.bytes += bytes;
    group.largest_bytes = std::max(group.largest_bytes, std::min(bytes, own.largest_weight_bytes));
    group.update_s += own.update_s * static_cast<double>(bytes) /
                      static_cast<double>(std::max(bytes, own.parameter_bytes));
    return group;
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
    for (const std::size_t layer : {first, user}) {
      readers.insert(stages[layer]->ranks.begin(), stages[layer]->ranks.end());
    }
  }
  for (const auto& [weight, use] : tied) {
    if (use.second > 0) {
      add(weight.first, use.first, use.second);
    }
  }
  for (std::size_t layer = 0; layer < stages.size(); ++layer) {
    if (const int64_t bytes = profile.layers[layer].parameter_bytes - tied_bytes[layer];
        bytes > 0) {
      ++add(layer, {stages[layer]->ranks.begin(), stages[layer]->ranks.end()}, bytes).layers;
    }
  }
  std::vector<OwnedWeights> all;
  for (auto& [key, group] : groups) {
    all.push_back(std::move(group));
  }
  return all;
}

WeightTraffic weight_traffic(const Plan& plan, const Profile& profile, const PlanSimulation& run) {
  const std::vector<OwnedWeights> groups = owned_weights(plan, profile, run.ties);
  std::map<std::vector<int>, int64_t> shared_bytes;
  for (const OwnedWeights& group : groups) {
    shared_bytes[group.readers] += group.bytes;
  }
  WeightTraffic traffic;
  for (const OwnedWeights& group : groups) {
    std::map<int, int> holders = holders_by_process(group.owner, group.readers, run);
    add_local_copies(traffic.within_processes, holders, group.readers, group.bytes, run);
    holders.erase(process_of_rank(run, group.owner));
    const bool relays = is_relayed(group.bytes, shared_bytes[group.readers], std::ssize(holders));
    traffic.has_relays = traffic.has_relays || relays;
    const double bytes =
        static_cast<double>(group.bytes) / (relays ? static_cast<double>(holders.size()) : 1);
    for (const auto& [process, reader] : holders) {
      add_messages(traffic.between_processes, group.owner, reader, bytes);
      for (const auto& [other_process, other] : holders) {
        if (relays && other != reader) {
          add_messages(traffic.between_processes, reader, other, bytes);
        }
      }
    }
  }
  const std::vector<const PlanStage*> stages = stage_of_each_layer(plan, profile);
  for (std::size_t layer = 0; layer < stages.size(); ++layer) {
    const std::vector<int>& readers = stages[layer]->ranks;
    if (const int64_t bytes = profile.layers[layer].frozen_bytes; bytes > 0 && readers.size() > 1) {
      const int owner = owner_of_layer(plan, *stages[layer], layer);
      const int holder = std::ranges::count(readers, owner) > 0 ? owner : readers.front();
      add_local_copies(traffic.frozen_within_processes, holders_by_process(holder, readers, run),
                       readers, bytes, run);
    }
  }
  return traffic;
}

}  // namespace millrace
