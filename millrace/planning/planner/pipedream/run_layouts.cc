#include "millrace/planning/planner/pipedream/run_layouts.h"

#include <algorithm>
#include <cstddef>
#include <numeric>
#include <optional>

#include "millrace/planning/planner/pipedream/partition.h"
#include "millrace/planning/sim/link_codecs.h"

namespace millrace::internal {
namespace {

// Each depth up to this one gets a search of its own, if cuts x cuts x workers is within the limit.
constexpr int kShallowDepth = 4;
constexpr double kMaxShallowSearchSize = 4e6;

// Of the bytes that a ring all-reduce sends from each of its ranks.
double ring_share(int ranks) { return 2.0 * (ranks - 1) / ranks; }

// In an all-reduce of `bytes` on the first ranks, with the run's collective and codec.
double seconds_per_ring_byte(const PlanRequest& request, int count, double bytes) {
  if (count == 1 || bytes == 0) {
    return 0;
  }
  std::vector<int> ranks(static_cast<std::size_t>(count));
  std::iota(ranks.begin(), ranks.end(), 0);
  const double seconds = request.run.all_reduce_s ? request.run.all_reduce_s(ranks, bytes)
                                                  : request.cluster.all_reduce_s(ranks, bytes);
  return seconds / (ring_share(count) * bytes);
}

// The first `workers` devices as one level. Up to `local` replicas are taken to share a machine.
struct FlatDevices {
  int workers = 1;
  int local = 1;
};

PartitionProblem flat_run_problem(const PlanRequest& request, const Cuts& cuts, FlatDevices devices,
                                  bool flush) {
  Network network = network_of(request.cluster, devices.workers);
  Level level = std::ranges::min(network.levels, {}, &Level::bandwidth_bytes_per_s);
  level.size = devices.workers;
  level.devices = 1;
  network.levels.assign(1, level);
  PartitionProblem problem{cuts, network, request.stages, request.replicas, std::nullopt};
  if (request.replicas.size() > 1) {
    problem.stages = static_cast<int>(request.replicas.size());
  }
  if (request.straight) {
    problem.replicas.assign(1, 1);
  }
  const auto bytes = static_cast<double>(cuts.parameter_bytes(0, cuts.whole()));
  const double local_s = seconds_per_ring_byte(request, devices.local, bytes);
  const double remote_s = seconds_per_ring_byte(request, devices.workers, bytes);
  problem.exchange_s_per_byte.push_back(0);
  for (int replicas = 1; replicas <= devices.workers; ++replicas) {
    const double round_s = ring_share(replicas) * (replicas <= devices.local ? local_s : remote_s);
    problem.exchange_s_per_byte.push_back(flush ? round_s : round_s / replicas);
  }
  return problem;
}

}  // namespace

std::vector<Plan> run_layouts(const PlanRequest& request, bool flush) {
  const BoundaryCodec& codec = request.run.boundary_codec;
  const Profile profile =
      codec.compresses() ? with_encoded_outputs(request.profile, codec) : request.profile;
  const Cuts cuts(profile);
  std::vector<Plan> layouts;
  const auto add = [&](const PartitionProblem& problem) {
    if (const std::optional<Partition> partition = best_partition(problem)) {
      layouts.push_back(plan_of(*partition, cuts, profile));
    }
  };

  const int workers = request.workers;
  PartitionProblem on_all = flat_run_problem(request, cuts, {workers, 1}, flush);
  const bool any_depth = !on_all.stages;
  const bool any_replicas = on_all.replicas.empty() && on_all.stages != workers;
  const bool is_small = 1.0 * cuts.count() * cuts.count() * workers <= kMaxShallowSearchSize;
  const int max_depth =
      any_depth && is_small ? std::min({kShallowDepth, workers, cuts.whole()}) : 1;
  const auto add_depths = [&](PartitionProblem problem) {
    for (int depth = 2; depth <= max_depth; ++depth) {
      problem.stages = depth;
      add(problem);
    }
  };
  add_depths(on_all);
  add(on_all);
  if (any_replicas) {
    // With enough minibatches in flight, activations and gradients cross a link at the same time.
    on_all.network.levels.front().bandwidth_bytes_per_s *= 2;
    add_depths(on_all);
    add(on_all);
  }
  const int machine = request.cluster.levels.front().size;
  if (machine > 1 && machine < workers && any_replicas) {
    add(flat_run_problem(request, cuts, {workers, machine}, flush));
    if (any_depth) {
      add(flat_run_problem(request, cuts, {machine, 1}, flush));
    }
  }
  return layouts;
}

}  // namespace millrace::internal
