#include "millrace/planner/layer_placement.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>

#include "millrace/planner/weight_streaming.h"
#include "millrace/sim/simulate.h"

namespace millrace {
namespace {

constexpr int kOptimizerMoments = 2;

// The number of layers in each run of the chain: device 0's first ones, those of each other device,
// and device 0's last ones.
using RunLengths = std::vector<int>;

int device_of_run(const RunLengths& runs, std::size_t run) {
  return run + 1 == runs.size() ? 0 : static_cast<int>(run);
}

std::vector<int> devices_of_runs(const RunLengths& runs) {
  std::vector<int> devices;
  for (std::size_t run = 0; run < runs.size(); ++run) {
    devices.insert(devices.end(), runs[run], device_of_run(runs, run));
  }
  return devices;
}

std::vector<double> bytes_sent_by_devices(const PlacementRequest& request, const Plan& plan,
                                          const LinkCodecs& codecs) {
  std::vector<double> sent(request.cluster.num_devices());
  const std::vector<StageLink> links = chain_links(plan.num_stages());
  const std::vector<int64_t> bytes =
      link_bytes(plan, request.profile, links, static_cast<double>(request.batch));
  for (std::size_t i = 0; i < links.size(); ++i) {
    const auto codec = codecs.find(links[i]);
    const int64_t each = codec == codecs.end() ? bytes[i] : encoded_bytes(*codec->second, bytes[i]);
    for (const int stage : {links[i].from, links[i].to}) {
      sent[plan.stages[stage].ranks.front()] += static_cast<double>(each);
    }
  }
  return sent;
}

std::vector<int64_t> link_ratios_by_layer(const Plan& plan, const LinkCodecs& codecs) {
  std::vector<int64_t> ratios;
  for (int stage = 0; stage < plan.num_stages(); ++stage) {
    const auto codec = codecs.find({stage - 1, stage});
    ratios.push_back(codec == codecs.end() ? 1 : std::llround(compression_ratio(*codec->second)));
    ratios.insert(ratios.end(), plan.stages[stage].layers.size() - 1, 1);
  }
  return ratios;
}

Profile without_frozen_bytes(Profile profile) {
  for (LayerProfile& layer : profile.layers) {
    layer.frozen_bytes = 0;
    layer.shared_frozen.clear();
  }
  return profile;
}

// The simulator would count every stage's frozen weights as resident.
Simulation simulate_with_memory(const PlacementRequest& request, const std::vector<int>& devices,
                                Plan& plan) {
  const auto simulate = [&](const Profile& profile) {
    return simulate_plan(
        plan, profile, request.cluster, request.batch,
        {.optimizer_buffers = kOptimizerMoments, .boundary_codec = request.boundary_codec});
  };
  const bool streams = !request.streamed.empty();
  Simulation simulation =
      streams ? simulate(without_frozen_bytes(request.profile)) : simulate(request.profile);
  plan.memory = memory_by_rank(simulation);
  for (int device = 0; streams && device < std::ssize(plan.memory); ++device) {
    plan.memory[device].weight_bytes +=
        held_frozen_bytes(request.profile, devices, request.streamed, device);
  }
  return simulation;
}

LayerPlacement simulate_placement(const PlacementRequest& request, const std::vector<int>& devices,
                                  int microbatches, Recompute recompute) {
  Plan plan = plan_with_ranks(layer_names(request.profile), devices, request.cluster.num_devices(),
                              request.streamed);
  plan.schedule = request.schedule;
  plan.microbatches = microbatches;
  plan.recompute = recompute;
  const Simulation simulation = simulate_with_memory(request, devices, plan);
  double missing_bytes = 0;
  for (int device = 0; device < std::ssize(plan.memory); ++device) {
    const double weight = request.can_stream.empty() || request.can_stream[device] ? 1 : 2;
    missing_bytes += weight * std::max(0.0, static_cast<double>(plan.memory[device].total()) -
                                                request.cluster.memory_of(device));
  }
  std::vector<double> sent = bytes_sent_by_devices(request, plan, simulation.link_codecs);
  std::vector<int64_t> ratios;
  if (request.boundary_codec.is_adaptive()) {
    ratios = link_ratios_by_layer(plan, simulation.link_codecs);
  }
  return {devices,         std::move(plan),  simulation.step_s, missing_bytes,
          std::move(sent), request.streamed, std::move(ratios)};
}

// Memory comes first. A faster plan must gain this share of the other's time.
bool is_better_placement(const LayerPlacement& one, const LayerPlacement& other, double gain) {
  return one.missing_bytes != other.missing_bytes ? one.missing_bytes < other.missing_bytes
                                                  : one.step_s < (1 - gain) * other.step_s;
}

// The simulator takes microbatches to be equal, so those that would differ much are left out.
std::vector<int> microbatch_counts(const PlacementRequest& request) {
  if (request.microbatches) {
    return {*request.microbatches};
  }
  constexpr int kMostMicrobatches = 64;
  constexpr int kEvenEnough = 4;  // samples of each
  std::vector<int> counts;
  for (int count = 1; count <= std::min<int64_t>(request.batch, kMostMicrobatches); ++count) {
    const bool is_power_of_two = (count & (count - 1)) == 0;
    if (request.batch % count == 0 || (is_power_of_two && request.batch >= kEvenEnough * count)) {
      counts.push_back(count);
    }
  }
  return counts;
}

// The shortest runs that are allowed. With too few layers, device 0 gives up its first ones, and
// then the last devices get none.
RunLengths least_runs(const PlacementRequest& request) {
  const int others = request.cluster.num_devices() - 1;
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
  give(runs.front(), request.first_layers);
  give(runs.back(), request.last_layers);
  return runs;
}

// Where a run may end, as the number of layers before it.
std::vector<int> possible_cuts(const Profile& profile, const RunLengths& least) {
  std::vector<int> cuts(profile.layers.size() + 1 - least.front() - least.back());
  std::iota(cuts.begin(), cuts.end(), least.front());
  return cuts;
}

// One before each other device that gets layers, and one after the last.
int needed_cuts(const RunLengths& least) {
  return 1 + std::reduce(least.begin() + 1, least.end() - 1);
}

// Balances the layers' time and their weights' memory, without regard to links and activations.
class FirstCut {
 public:
  FirstCut(const PlacementRequest& request, RunLengths least, std::vector<int> cuts)
      : cluster_(request.cluster), least_(std::move(least)), cuts_(std::move(cuts)) {
    for (const LayerProfile& layer : request.profile.layers) {
      seconds_.push_back(seconds_.back() + layer.compute_s());
      bytes_.push_back(bytes_.back() +
                       static_cast<double>((2 + kOptimizerMoments) * layer.parameter_bytes +
                                           layer.frozen_bytes));
    }
  }

  // Finds the least time limit under which the other devices leave device 0 no more than it takes.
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
      (takes(0, own(seconds_), own(bytes_), limit_s) ? high_s : low_s) = limit_s;
    }
    return fill(high_s);
  }

 private:
  int num_layers() const { return static_cast<int>(seconds_.size()) - 1; }

  bool takes(int device, double seconds, double bytes, double limit_s) const {
    return seconds <= limit_s * cluster_.speed_of(device) && bytes <= cluster_.memory_of(device);
  }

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
  const RunLengths least_;
  const std::vector<int> cuts_;        // to choose from, in order
  std::vector<double> seconds_ = {0};  // of all layers before each cut
  std::vector<double> bytes_ = {0};
};

// The best first cut among those at smaller activations than `runs`, if any. In a convolutional
// network, small activations are too far apart for move_layers to reach.
std::optional<RunLengths> first_cut_with_less_traffic(const PlacementRequest& request,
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
    LayerPlacement found = schedule_placed_layers(request, devices_of_runs(runs));
    if (!best || is_better_placement(found, *best, 0)) {
      best = std::move(found);
      best_runs = runs;
    }
  }
}

// Moves a few layers at a time from one run to another while that improves `best`, whose
// microbatches and recomputation stay. Returns whether anything moved.
bool move_layers(const PlacementRequest& request, const RunLengths& least, RunLengths& runs,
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
      LayerPlacement found = simulate_placement(request, devices_of_runs(changed),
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

LayerPlacement improve_cut(const PlacementRequest& request, const RunLengths& least,
                           RunLengths runs) {
  constexpr int kMostRounds = 3;
  LayerPlacement best = schedule_placed_layers(request, devices_of_runs(runs));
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
    if (layer == 0 || ranks[layer] != ranks[layer - 1] || (!streamed.empty() && streamed[layer])) {
      plan.stages.push_back({{}, {ranks[layer]}});
    }
    plan.stages.back().layers.push_back(layers[layer]);
  }
  return plan;
}

LayerPlacement schedule_placed_layers(const PlacementRequest& request,
                                      const std::vector<int>& devices) {
  constexpr double kGainOfMoreMicrobatches = 0.01;
  std::optional<LayerPlacement> best;
  for (const Recompute recompute : {Recompute::kNothing, Recompute::kLayer}) {
    for (const int count : microbatch_counts(request)) {
      LayerPlacement found =
          simulate_placement(request, devices, count, request.recompute.value_or(recompute));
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

LayerPlacement place_layers(const PlacementRequest& request) {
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
    PlacementRequest without = request;  // another cut may fit without it
    without.recompute = Recompute::kNothing;
    LayerPlacement other = place_layers(without);
    return is_better_placement(other, best, 0) ? other : best;
  }
  return best;
}

}  // namespace millrace
