#include "millrace/planning/planner/placement/placed_weights.h"

#include <algorithm>
#include <numeric>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/planning/planner/internal/requests.h"
#include "millrace/planning/planner/memory/streaming.h"
#include "millrace/planning/planner/placement/layout_search.h"
#include "millrace/planning/schedule/placed_schedules.h"
#include "millrace/planning/sim/held_memory.h"

namespace millrace::internal {
namespace {

// Returns the cluster with the memory that each device has left for this model's tensors. Measured
// free memory includes the pages of the libraries, which the plan must leave in place.
Cluster with_memory_left(Cluster cluster, const PlanLimits& limits) {
  std::vector<double> bytes;
  for (const PlacedDevice& device : limits.devices) {
    const int64_t libraries = limits.is_memory_measured ? device.process.library_bytes : 0;
    const double memory = cluster.memory_of(static_cast<int>(bytes.size()));
    bytes.push_back(std::max(1.0, memory - device.taken_bytes - static_cast<double>(libraries)));
  }
  cluster.set_memory(std::move(bytes));
  return cluster;
}

// A limit that the user gave is for tensors. Keeping layers resident is optional, so they leave
// room within it for the process too.
StreamingOptions streaming_options(const Cluster& left, const PlanLimits& limits) {
  StreamingOptions options{.resident_limits = {},
                           .prefers_last_layer = limits.devices.front().is_gpu};
  for (int rank = 0; rank < std::ssize(limits.devices); ++rank) {
    const int64_t process = limits.is_memory_measured ? 0 : limits.devices[rank].process.total();
    options.resident_limits.push_back(
        limits.keeps_layers_resident ? left.memory_of(rank) - static_cast<double>(process) : 0);
  }
  return options;
}

bool streams_to_gpu(const SimulatedPlan& placed, const Profile& profile, const PlanLimits& limits) {
  const std::vector<bool> streamed = streamed_flags(placed.plan, profile);
  for (std::size_t layer = 0; layer < streamed.size(); ++layer) {
    if (streamed[layer] && limits.devices[placed.devices[layer]].is_gpu) {
      return true;
    }
  }
  return false;
}

// Returns the best plan without streaming, for any ranks.
SimulatedPlan best_resident_placement(const PlanRequest& request) {
  if (!request.placement.chooses_layout) {
    return place_layers(request);
  }
  SimulatedPlan best = search_layouts(request);
  // One pipeline through all devices needs the least memory, and can stream.
  const bool is_free = !request.stages && request.replicas.empty();
  return best.missing_bytes > 0 && is_free ? place_layers(request) : best;
}

// Returns the best plan in which the layers have the ranks of `stages`, or any if that is null.
SimulatedPlan fitted_placement(PlanRequest request, const PlanLimits& limits, const Plan* stages) {
  const Profile& profile = request.profile;
  SimulatedPlan placed =
      stages == nullptr ? best_resident_placement(request) : schedule_stages(request, *stages);
  if (placed.missing_bytes > 0 && std::ranges::count(request.placement.can_stream, true) > 0 &&
      placed.plan.max_replicas() == 1 && is_placed_schedule(placed.plan.schedule)) {
    StreamingOptions options = streaming_options(request.cluster, limits);
    options.moves_layers = stages == nullptr;
    placed = stream_weights(request, placed.devices, options);
  }
  // Saved activations include views of the weights, which would keep their copies on the GPU.
  if (request.recompute != Recompute::kLayer && streams_to_gpu(placed, profile, limits)) {
    request.recompute = Recompute::kLayer;
    return fitted_placement(std::move(request), limits, stages);
  }
  return placed;
}

SimulatedPlan chosen_of(const PlanRequest& request, SimulatedPlan one, SimulatedPlan other) {
  PlanRanking ranking(request);
  ranking.offer(one);
  ranking.offer(other);
  return ranking.chosen();
}

// Whether a GPU would finish its share of the batch before the host has launched the operators.
// Replicas would then only add launches.
bool is_bound_by_launches(const PlanRequest& request) {
  double launch_s = 0;
  double compute_s = 0;
  for (const LayerProfile& layer : request.profile.layers) {
    launch_s += layer.launch_s;
    compute_s += layer.compute_s();
  }
  return compute_s < request.workers * launch_s;
}

// Returns `present`, or a faster plan in which every device is a replica. Its weights stay where
// they are, so each device reads copies of the others'.
SimulatedPlan replicated_if_faster(const PlanRequest& request, SimulatedPlan present) {
  const int64_t least_samples = int64_t{request.workers} * request.microbatches.value_or(1);
  if (!request.placement.chooses_layout || request.placement.most_replicas < request.workers ||
      request.profile.samples_per_microbatch < least_samples || is_bound_by_launches(request)) {
    return present;
  }
  Plan plan;
  plan.workers = request.workers;
  plan.stages = {{layer_names(request.profile), std::vector<int>(request.workers)}};
  std::iota(plan.stages[0].ranks.begin(), plan.stages[0].ranks.end(), 0);
  plan.weight_owners = present.plan.weight_owners;
  return chosen_of(request, std::move(present), schedule_stages(request, plan));
}

}  // namespace

std::optional<double> single_device_step_s(const PlanRequest& request, const PlanLimits& limits) {
  const Cluster left = with_memory_left(request.cluster, limits);
  const std::optional<SimulatedPlan> best = best_single_device(on_cluster(request, left));
  return best ? std::optional(best->step_s) : std::nullopt;
}

Plan place_weights(const PlanRequest& request, const PlanLimits& limits) {
  const Cluster left = with_memory_left(request.cluster, limits);
  PlanRequest within = on_cluster(request, left);
  if (!limits.stages) {
    return fitted_placement(within, limits, nullptr).plan;
  }
  check_plan(*limits.stages, layer_names(request.profile), request.profile.edges);
  const SimulatedPlan present = fitted_placement(within, limits, &*limits.stages);
  if (limits.changes == StageChanges::kNone || limits.changes == StageChanges::kKeys) {
    return present.plan;
  }
  within.placement.present = &present.plan;
  const SimulatedPlan best = fitted_placement(within, limits, nullptr);
  const bool streams_needlessly =
      !present.plan.streamed_layers.empty() && best.plan.streamed_layers.empty();
  if (present.missing_bytes > 0 || streams_needlessly) {
    return best.plan;
  }
  return limits.changes == StageChanges::kIfShort ? replicated_if_faster(within, present).plan
                                                  : chosen_of(within, present, best).plan;
}

}  // namespace millrace::internal
