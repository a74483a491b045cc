#include "millrace/planner/placement/layer_placement.h"

#include <algorithm>
#include <numeric>
#include <optional>
#include <utility>

#include "millrace/planner/device_chain/fence.h"
#include "millrace/schedule/placed_schedules.h"

namespace millrace {
namespace {

// The number of layers in each run of the chain: device 0's first ones, those of each other device,
// and device 0's last ones.
using RunLengths = std::vector<int>;

// Returns the device of each run.
std::vector<int> visiting_order(const PlanRequest& request) {
  std::vector<int> order;
  if (request.placement.orders_by_links) {
    for (const auto& group : internal::fence_clusters(request.cluster, request.workers)) {
      order.insert(order.end(), group.begin(), group.end());
    }
  } else {
    order.resize(request.workers);
    std::iota(order.begin(), order.end(), 0);
  }
  order.push_back(0);
  return order;
}

// Returns the device of each layer.
std::vector<int> devices_of_runs(const PlanRequest& request, const RunLengths& runs) {
  const std::vector<int> order = visiting_order(request);
  std::vector<int> devices;
  for (std::size_t run = 0; run < runs.size(); ++run) {
    devices.insert(devices.end(), runs[run], order[run]);
  }
  return devices;
}

LayerPlacement simulate_placement(const PlanRequest& request, const std::vector<int>& devices,
                                  const std::vector<bool>& streamed, int microbatches,
                                  Recompute recompute) {
  Plan plan = plan_with_ranks(layer_names(request.profile), devices, request.workers, streamed);
  plan.schedule = placed_variant(request.schedule.value_or(plan.schedule));
  plan.planner = "placement";
  plan.microbatches = microbatches;
  plan.recompute = recompute;
  const Simulation simulation = simulate_plan(plan, request.profile, request.cluster,
                                              request.profile.samples_per_microbatch, request.run);
  plan.memory = memory_by_rank(simulation);
  const std::vector<bool>& can_stream = request.placement.can_stream;
  double missing_bytes = 0;
  for (int device = 0; device < std::ssize(plan.memory); ++device) {
    const double weight = can_stream.empty() || can_stream[device] ? 1 : 2;
    missing_bytes += weight * std::max(0.0, static_cast<double>(plan.memory[device].total()) -
                                                request.cluster.memory_of(device));
  }
  return {devices, std::move(plan), simulation.step_s, missing_bytes};
}

// Compares by missing memory, and then by time, of which `one` must gain this share.
bool is_better_placement(const LayerPlacement& one, const LayerPlacement& other, double gain) {
  return one.missing_bytes != other.missing_bytes ? one.missing_bytes < other.missing_bytes
                                                  : one.step_s < (1 - gain) * other.step_s;
}

// Returns the numbers of microbatches to try. The simulator takes microbatches to be equal, so
// numbers that would make them differ much are left out.
std::vector<int> microbatch_counts(const PlanRequest& request) {
  if (request.microbatches) {
    return {*request.microbatches};
  }
  constexpr int kMostMicrobatches = 64;
  constexpr int kEvenEnough = 4;  // samples of each
  const int64_t batch = request.profile.samples_per_microbatch;
  std::vector<int> counts;
  for (int count = 1; count <= std::min<int64_t>(batch, kMostMicrobatches); ++count) {
    const bool is_power_of_two = (count & (count - 1)) == 0;
    if (batch % count == 0 || (is_power_of_two && batch >= kEvenEnough * count)) {
      counts.push_back(count);
    }
  }
  return counts;
}

// Returns the shortest runs that are allowed. With too few layers, device 0 gives up its first
// ones, and then the last devices get none.
RunLengths least_runs(const PlanRequest& request) {
  const int others = request.workers - 1;
  int left = static_cast<int>(request.profile.layers.size());
  RunLengths runs(others + 2);
  const auto give = [&left](int& run, int wanted) {
    const int given = std::clamp(wanted - run, 0, left);
    run += given;
    left -= given;
  };
  give(runs.back(), 1);
  for (int device = 1; device <= others; ++device) {
    give(runs[device], 1);
  }
  give(runs.front(), request.placement.first_layers);
  give(runs.back(), request.placement.last_layers);
  return runs;
}

// Returns where a run may end, as the number of layers before it.
std::vector<int> possible_cuts(const Profile& profile, const RunLengths& least) {
  std::vector<int> cuts(profile.layers.size() + 1 - least.front() - least.back());
  std::iota(cuts.begin(), cuts.end(), least.front());
  return cuts;
}

// Counts the cuts: one before each other device that gets layers, and one after the last.
int needed_cuts(const RunLengths& least) {
  return 1 + std::reduce(least.begin() + 1, least.end() - 1);
}

// Finds the cut from which the search starts. It balances the layers' time and their weights'
// memory, without regard to links and activations.
class FirstCut {
 public:
  FirstCut(const PlanRequest& request, RunLengths least, std::vector<int> cuts)
      : cluster_(request.cluster),
        order_(visiting_order(request)),
        least_(std::move(least)),
        cuts_(std::move(cuts)) {
    for (const LayerProfile& layer : request.profile.layers) {
      seconds_.push_back(seconds_.back() + layer.compute_s());
      bytes_.push_back(bytes_.back() + static_cast<double>((2 + request.run.optimizer_buffers) *
                                                               layer.parameter_bytes +
                                                           layer.frozen_bytes));
    }
  }

  // Bisects on the time per device. The other devices are filled first; the remaining layers must
  // fit device 0's time and memory.
  RunLengths find() const {
    constexpr int kHalvings = 40;
    double low_s = 0;
    double high_s = seconds_.back() / std::ranges::min(cluster_.relative_speed);
    for (int i = 0; i < kHalvings; ++i) {
      const double limit_s = (low_s + high_s) / 2;
      const RunLengths runs = fill(limit_s);
      const int rest = num_layers() - runs.back();
      const auto own = [&](const std::vector<double>& sums) {
        return sums[runs.front()] + sums.back() - sums[rest];
      };
      if (takes(0, own(seconds_), own(bytes_), limit_s)) {
        high_s = limit_s;
      } else {
        low_s = limit_s;
      }
    }
    return fill(high_s);
  }

 private:
  int num_layers() const { return static_cast<int>(seconds_.size()) - 1; }

  // Whether the device of this run has the time and the memory.
  bool takes(int run, double seconds, double bytes, double limit_s) const {
    const int device = order_[run];
    return seconds <= limit_s * cluster_.speed_of(device) && bytes <= cluster_.memory_of(device);
  }

  // Gives each other device in turn as many layers as it takes.
  RunLengths fill(double limit_s) const {
    RunLengths runs = least_;
    int spare = static_cast<int>(cuts_.size()) - needed_cuts(least_);
    auto cut = cuts_.begin();
    runs.front() = *cut;
    for (int device = 1; device + 1 < std::ssize(runs); ++device) {
      const int begin = *cut;
      for (cut += least_[device]; spare > 0; --spare, ++cut) {
        const int end = cut[1];
        if (!takes(device, seconds_[end] - seconds_[begin], bytes_[end] - bytes_[begin], limit_s)) {
          break;
        }
      }
      runs[device] = *cut - begin;
    }
    runs.back() = num_layers() - *cut;
    return runs;
  }

  const Cluster& cluster_;
  const std::vector<int> order_;
  const RunLengths least_;
  const std::vector<int> cuts_;        // to choose from, in order
  std::vector<double> seconds_ = {0};  // of all layers before each cut
  std::vector<double> bytes_ = {0};
};

// Returns the best first cut among those at smaller activations than `runs`, if any. In a
// convolutional network, small activations are too far apart for move_layers to reach.
std::optional<RunLengths> first_cut_with_less_traffic(const PlanRequest& request,
                                                      const RunLengths& least, RunLengths runs) {
  const auto bytes_at = [&](int cut) {
    return cut == 0 ? 0 : request.profile.layers[cut - 1].output_bytes;
  };
  std::vector<int> cuts = possible_cuts(request.profile, least);
  std::optional<LayerPlacement> best;
  std::optional<RunLengths> best_runs;
  while (true) {
    std::vector<int> used(runs.size() - 1);
    std::partial_sum(runs.begin(), runs.end() - 1, used.begin());
    const int64_t largest = bytes_at(std::ranges::max(used, {}, bytes_at));
    std::erase_if(cuts, [&](int cut) { return bytes_at(cut) >= largest; });
    if (std::ssize(cuts) < needed_cuts(least)) {
      return best_runs;
    }
    runs = FirstCut(request, least, cuts).find();
    LayerPlacement found = schedule_placed_layers(request, devices_of_runs(request, runs));
    if (!best || is_better_placement(found, *best, 0)) {
      best = std::move(found);
      best_runs = runs;
    }
  }
}

// Moves a few layers at a time from one run to another while that improves `best`, whose
// microbatches and recomputation stay. Returns whether anything moved.
bool move_layers(const PlanRequest& request, const RunLengths& least, RunLengths& runs,
                 LayerPlacement& best) {
  constexpr double kLeastGain = 0.002;
  constexpr int kMostSimulations = 1500;
  bool has_moved = false;
  int simulations = 0;
  for (int count = 1; count <= 2 && simulations < kMostSimulations;) {
    const RunLengths before = runs;
    for (std::size_t pair = 0; pair < runs.size() * runs.size(); ++pair) {
      const std::size_t from = pair / runs.size();
      const std::size_t to = pair % runs.size();
      if (from == to || runs[from] - count < least[from]) {
        continue;
      }
      RunLengths changed = runs;
      changed[from] -= count;
      changed[to] += count;
      LayerPlacement found = simulate_placement(request, devices_of_runs(request, changed), {},
                                                best.plan.microbatches, best.plan.recompute);
      ++simulations;
      if (is_better_placement(found, best, kLeastGain)) {
        best = std::move(found);
        runs = std::move(changed);
        has_moved = true;
      }
    }
    count = runs == before ? count + 1 : 1;
  }
  return has_moved;
}

// Alternates between moving layers and choosing the microbatches.
LayerPlacement improve_cut(const PlanRequest& request, const RunLengths& least, RunLengths runs) {
  constexpr int kMostRounds = 3;
  LayerPlacement best = schedule_placed_layers(request, devices_of_runs(request, runs));
  for (int round = 0; round < kMostRounds && move_layers(request, least, runs, best); ++round) {
    best = schedule_placed_layers(request, best.devices);
  }
  return best;
}

}  // namespace

Plan plan_with_ranks(const std::vector<std::string>& layers, const std::vector<int>& ranks,
                     int workers, const std::vector<bool>& streamed) {
  MILLRACE_CHECK(layers.size() == ranks.size() &&
                 (streamed.empty() || streamed.size() == layers.size()));
  Plan plan;
  plan.workers = workers;
  for (std::size_t layer = 0; layer < layers.size(); ++layer) {
    const bool is_streamed = !streamed.empty() && streamed[layer];
    if (is_streamed) {
      plan.streamed_layers.push_back(layers[layer]);
    }
    if (layer == 0 || ranks[layer] != ranks[layer - 1] || is_streamed) {
      plan.stages.push_back({{}, {ranks[layer]}});
    }
    plan.stages.back().layers.push_back(layers[layer]);
  }
  return plan;
}

LayerPlacement schedule_placed_layers(const PlanRequest& request, const std::vector<int>& devices,
                                      const std::vector<bool>& streamed) {
  constexpr double kGainOfMoreMicrobatches = 0.01;
  std::optional<LayerPlacement> best;
  for (const Recompute recompute : {Recompute::kNothing, Recompute::kLayer}) {
    for (const int count : microbatch_counts(request)) {
      LayerPlacement found = simulate_placement(request, devices, streamed, count,
                                                request.recompute.value_or(recompute));
      if (!best || is_better_placement(found, *best, kGainOfMoreMicrobatches)) {
        best = std::move(found);
      }
    }
    if (request.recompute || best->missing_bytes == 0) {
      break;
    }
  }
  return *best;
}

LayerPlacement place_layers(const PlanRequest& request) {
  constexpr double kGainOverBalanced = 0.02;
  const RunLengths least = least_runs(request);
  const RunLengths balanced =
      FirstCut(request, least, possible_cuts(request.profile, least)).find();
  LayerPlacement best = improve_cut(request, least, balanced);
  if (const auto runs = first_cut_with_less_traffic(request, least, balanced)) {
    LayerPlacement other = improve_cut(request, least, *runs);
    if (is_better_placement(other, best, kGainOverBalanced)) {
      best = std::move(other);
    }
  }
  if (best.plan.recompute != Recompute::kNothing && !request.recompute) {
    PlanRequest without = request;  // another cut may fit without it
    without.recompute = Recompute::kNothing;
    LayerPlacement other = place_layers(without);
    return is_better_placement(other, best, 0) ? other : best;
  }
  return best;
}

}  // namespace millrace
