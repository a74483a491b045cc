#include "millrace/planning/planner/placement/shares.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <map>
#include <numeric>
#include <string_view>

#include "millrace/planning/schedule/placed_schedules.h"
#include "millrace/planning/sim/script_costs.h"
#include "millrace/planning/sim/weight_traffic.h"

namespace millrace {
namespace {

// Returns the seconds that each copy's busiest rank would take for the whole batch.
std::vector<double> seconds_of_copies(const Plan& plan, const PlanRequest& request) {
  std::map<std::string_view, double> of_layer;
  for (const LayerProfile& layer : request.profile.layers) {
    of_layer[layer.name] = layer.compute_s();
  }
  std::vector<double> of_rank(plan.workers);
  std::vector<double> of_copy(plan.max_replicas());
  for (const PlanStage& stage : plan.stages) {
    double seconds = 0;
    for (const std::string& layer : stage.layers) {
      seconds += of_layer.at(layer);
    }
    for (std::size_t copy = 0; stage.ranks.size() == of_copy.size() && copy < of_copy.size();
         ++copy) {
      const int rank = stage.ranks[copy];
      of_rank[rank] += seconds / request.cluster.speed_of(rank);
      of_copy[copy] = std::max(of_copy[copy], of_rank[rank]);
    }
  }
  return of_copy;
}

// Returns the samples of each copy. Each further sample goes to the copy that would end first. Of
// equal ones that is the last, since the script's rank has other work.
std::vector<int64_t> samples_of_copies(const std::vector<double>& seconds, int64_t batch) {
  constexpr double kLeastS = 1e-12;
  double speed = 0;
  for (const double each : seconds) {
    speed += 1 / std::max(each, kLeastS);
  }
  std::vector<int64_t> samples;
  for (const double each : seconds) {
    samples.push_back(
        static_cast<int64_t>(static_cast<double>(batch) / std::max(each, kLeastS) / speed));
  }
  const auto next_end = [&](std::size_t copy) {
    return static_cast<double>(samples[copy] + 1) * seconds[copy];
  };
  for (int64_t left = batch - std::reduce(samples.begin(), samples.end()); left > 0; --left) {
    std::size_t best = 0;
    for (std::size_t copy = 1; copy < samples.size(); ++copy) {
      best = next_end(copy) <= next_end(best) ? copy : best;
    }
    ++samples[best];
  }
  return samples;
}

// Returns the ranks among which a stage's trained weights are spread.
std::vector<int> owning_ranks(const PlanStage& stage, const PlanRequest& request,
                              WeightOwners owners) {
  std::vector<int> ranks = stage.ranks;
  std::erase_if(ranks, [&](int rank) {
    return owners ==
           (is_with_script(request, rank) ? WeightOwners::kWorkers : WeightOwners::kScript);
  });
  return !ranks.empty() ? ranks : owners == WeightOwners::kScript ? std::vector{0} : stage.ranks;
}

}  // namespace

std::vector<int64_t> sizes_by_speed(const Plan& plan, const PlanRequest& request) {
  const bool is_dealt = plan.schedule == "1f1b" || plan.schedule == "gpipe";  // in turn
  const int copies = plan.max_replicas();
  if (!(is_dealt || is_placed_schedule(plan.schedule)) || copies == 1) {
    return {};
  }
  const std::vector<int64_t> samples =
      samples_of_copies(seconds_of_copies(plan, request), request.profile.samples_per_microbatch);
  std::vector<int64_t> sizes(samples.size() * plan.microbatches);
  for (int copy = 0; copy < copies; ++copy) {
    for (int turn = 0; turn < plan.microbatches; ++turn) {
      sizes[is_dealt ? turn * copies + copy : copy * plan.microbatches + turn] =
          (samples[copy] + plan.microbatches - 1 - turn) / plan.microbatches;
    }
  }
  const bool are_equal = std::ranges::adjacent_find(sizes, std::not_equal_to()) == sizes.end();
  return are_equal ? std::vector<int64_t>() : sizes;
}

void slice_large_weights(Plan& plan, const PlanRequest& request) {
  constexpr int64_t kLeastSlicedBytes = 256 << 10;
  constexpr int64_t kWholeWeightsPerOwner = 4;
  constexpr double kLargestShare = 1000;
  const double replicas = plan.max_replicas();
  int64_t trained = 0;
  for (const OwnedWeights& group : owned_weights(plan, request.profile, request.run.ties)) {
    trained += group.readers.size() > 1 ? group.bytes : 0;
  }
  plan.sliced_bytes =
      std::max(kLeastSlicedBytes, trained / (kWholeWeightsPerOwner * plan.max_replicas()));
  plan.slice_shares.assign(plan.workers, 1);
  plan.weight_owners = choose_owners(plan, request, WeightOwners::kReplicas);
  std::vector<double> room(plan.workers);  // below an equal part of what a rank reads
  for (const ScriptInput& input : request.run.script->inputs) {
    const double each = input.bytes * (replicas - 1) / replicas / replicas;
    for (int rank = 0; rank < plan.workers; ++rank) {
      room[rank] += rank == 0 ? -each : each / (replicas - 1);
    }
  }
  bool has_slices = false;
  for (const OwnedWeights& group : owned_slices(plan, request.profile, request.run.ties)) {
    for (const int rank : group.readers) {
      room[rank] += static_cast<double>(group.bytes) / static_cast<double>(group.readers.size());
    }
    room[group.owner] -= group.slice_owners.empty() ? static_cast<double>(group.bytes) : 0;
    has_slices = has_slices || !group.slice_owners.empty();
  }
  plan.sliced_bytes = has_slices ? plan.sliced_bytes : 0;
  const double most = std::max(1.0, std::ranges::max(room));
  std::ranges::transform(room, plan.slice_shares.begin(), [most](double bytes) {
    return std::lround(kLargestShare * std::max(0.0, bytes) / most);
  });
}

std::vector<int> choose_owners(const Plan& plan, const PlanRequest& request, WeightOwners owners) {
  std::map<std::string_view, double> bytes_of;
  for (const OwnedWeights& group : owned_slices(plan, request.profile, request.run.ties)) {
    bytes_of[request.profile.layers[group.layer].name] +=
        group.slice_owners.empty() ? static_cast<double>(group.bytes) : 0;
  }
  std::map<std::vector<int>, std::vector<std::string_view>> layers_of_ranks;
  for (const PlanStage& stage : plan.stages) {
    std::vector<std::string_view>& layers = layers_of_ranks[owning_ranks(stage, request, owners)];
    layers.insert(layers.end(), stage.layers.begin(), stage.layers.end());
  }
  std::map<std::string_view, int> owner_of;
  for (const auto& [ranks, layers] : layers_of_ranks) {
    double bytes = 0;
    double speed = 0;
    for (const std::string_view layer : layers) {
      bytes += bytes_of[layer];
    }
    for (const int rank : ranks) {
      speed += request.cluster.speed_of(rank);
    }
    // A layer goes to the rank in whose share its middle lies.
    auto rank = ranks.begin();
    double share_end = bytes * request.cluster.speed_of(*rank) / speed;
    double before = 0;
    for (const std::string_view layer : layers) {
      while (rank + 1 != ranks.end() && before + bytes_of[layer] / 2 > share_end) {
        share_end += bytes * request.cluster.speed_of(*++rank) / speed;
      }
      owner_of[layer] = *rank;
      before += bytes_of[layer];
    }
  }
  std::vector<int> by_layer;
  for (const LayerProfile& layer : request.profile.layers) {
    by_layer.push_back(owner_of.at(layer.name));
  }
  return by_layer;
}

}  // namespace millrace
