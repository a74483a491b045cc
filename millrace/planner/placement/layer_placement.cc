#include "millrace/planner/placement/layer_placement.h"

#include <algorithm>
#include <functional>
#include <limits>
#include <numeric>
#include <optional>
#include <utility>

#include "millrace/planner/device_chain/device_clusters.h"
#include "millrace/sim/script_step.h"

namespace millrace {
namespace {

// The number of layers in each run of the chain: the last group's first ones, and then those of
// each group. The first run is empty if the ends are apart.
using RunLengths = std::vector<int>;

class CutSearch {
 public:
  CutSearch(const PlanRequest& request, const DeviceChain& chain, PlacementRanking& ranking,
            double most_actions)
      : request_(request),
        ranking_(ranking),
        names_(layer_names(request.profile)),
        groups_(chain.groups),
        has_first_run_(chain.ends == DeviceChain::Ends::kTogether),
        actions_left_(most_actions) {
    groups_.insert(groups_.begin(), chain.groups.back());
    least_ = least_runs();
    for (const std::vector<int>& group : groups_) {
      double& speed = speeds_.emplace_back(0);
      double& memory = memory_.emplace_back(std::numeric_limits<double>::infinity());
      for (const int device : group) {
        speed += request.cluster.speed_of(device);
        memory = std::min(memory, request.cluster.memory_of(device));
      }
    }
    for (const LayerProfile& layer : request.profile.layers) {
      seconds_.push_back(seconds_.back() + layer.compute_s());
      bytes_.push_back(bytes_.back() + static_cast<double>((2 + request.run.optimizer_buffers) *
                                                               layer.parameter_bytes +
                                                           layer.frozen_bytes));
    }
    first_ = chain.stage_layers;
    if (first_.empty()) {
      first_ = balanced(all_cuts());
    } else if (!has_first_run_) {
      first_.insert(first_.begin(), 0);
    }
  }

  LayerPlacement screened() const {
    return offer_schedules(request_, stages_of(first_), ranking_, SearchEffort::kScreening);
  }

  LayerPlacement best() {
    LayerPlacement found = improved(first_);
    if (const std::optional<RunLengths> runs = balanced_with_less_traffic(first_)) {
      return std::ranges::min(found, improved(*runs), is_better_placement);
    }
    return found;
  }

 private:
  int num_layers() const { return static_cast<int>(names_.size()); }

  // Returns the shortest runs that are allowed. With too few layers, the last group gives up its
  // first ones, and then the groups before it get none.
  RunLengths least_runs() const {
    int left = num_layers();
    RunLengths runs(groups_.size());
    const auto give = [&left](int& run, int wanted) {
      const int given = std::clamp(wanted - run, 0, left);
      run += given;
      left -= given;
    };
    give(runs.back(), 1);
    for (std::size_t run = 1; run + 1 < runs.size(); ++run) {
      give(runs[run], 1);
    }
    give(runs.front(), has_first_run_ ? request_.placement.first_layers : 0);
    give(runs.back(), request_.placement.last_layers);
    return runs;
  }

  // Returns where a run may end, as the number of layers before it.
  std::vector<int> all_cuts() const {
    std::vector<int> cuts(num_layers() + 1 - least_.front() - least_.back());
    std::iota(cuts.begin(), cuts.end(), least_.front());
    return cuts;
  }

  // Counts the cuts: one before each inner run that gets layers, and one after the last.
  int needed_cuts() const { return 1 + std::reduce(least_.begin() + 1, least_.end() - 1); }

  Plan stages_of(const RunLengths& runs) const {
    RankGroups by_layer;
    for (std::size_t run = 0; run < runs.size(); ++run) {
      by_layer.insert(by_layer.end(), runs[run], groups_[run]);
    }
    return plan_with_groups(names_, by_layer, request_.workers);
  }

  // Whether the group of this run has the time and the memory.
  bool takes(std::size_t run, double seconds, double bytes, double limit_s) const {
    return seconds <= limit_s * speeds_[run] && bytes <= memory_[run];
  }

  // Gives each inner run in turn as many layers as it takes.
  RunLengths fill(const std::vector<int>& cuts, double limit_s) const {
    RunLengths runs = least_;
    int spare = static_cast<int>(cuts.size()) - needed_cuts();
    auto cut = cuts.begin();
    runs.front() = *cut;
    for (std::size_t run = 1; run + 1 < runs.size(); ++run) {
      const int begin = *cut;
      for (cut += least_[run]; spare > 0; --spare, ++cut) {
        const int end = cut[1];
        if (!takes(run, seconds_[end] - seconds_[begin], bytes_[end] - bytes_[begin], limit_s)) {
          break;
        }
      }
      runs[run] = *cut - begin;
    }
    runs.back() = num_layers() - *cut;
    return runs;
  }

  // Balances time and weights, without regard to links and activations. It bisects on the time per
  // group. The inner runs are filled first; the remaining layers must fit the last group.
  RunLengths balanced(const std::vector<int>& cuts) const {
    constexpr int kHalvings = 40;
    double low_s = 0;
    double high_s = seconds_.back() / std::ranges::min(speeds_);
    for (int i = 0; i < kHalvings; ++i) {
      const double limit_s = (low_s + high_s) / 2;
      const RunLengths runs = fill(cuts, limit_s);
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
    return fill(cuts, high_s);
  }

  // Returns the best balanced cut among those at smaller activations than `runs`, if any. In a
  // convolutional network, small activations are too far apart for move_layers() to reach.
  std::optional<RunLengths> balanced_with_less_traffic(RunLengths runs) const {
    const auto bytes_at = [&](int cut) {
      return cut == 0 ? 0 : request_.profile.layers[cut - 1].output_bytes;
    };
    std::vector<int> cuts = all_cuts();
    std::optional<LayerPlacement> best;
    std::optional<RunLengths> best_runs;
    while (groups_.size() > 2) {
      std::vector<int> used(runs.size() - 1);
      std::partial_sum(runs.begin(), runs.end() - 1, used.begin());
      const int64_t largest = bytes_at(std::ranges::max(used, {}, bytes_at));
      std::erase_if(cuts, [&](int cut) { return bytes_at(cut) >= largest; });
      if (std::ssize(cuts) < needed_cuts()) {
        break;
      }
      runs = balanced(cuts);
      LayerPlacement found = offer_schedules(request_, stages_of(runs), ranking_);
      if (!best || is_better_placement(found, *best)) {
        best = std::move(found);
        best_runs = runs;
      }
    }
    return best_runs;
  }

  // Returns the runs by the time of their groups, the busiest first.
  std::vector<std::size_t> runs_by_load(const RunLengths& runs) const {
    std::vector<double> loads;
    int begin = 0;
    for (const int length : runs) {
      loads.push_back((seconds_[begin + length] - seconds_[begin]) / speeds_[loads.size()]);
      begin += length;
    }
    loads.front() = loads.back() += loads.front();
    std::vector<std::size_t> order(runs.size() - (has_first_run_ ? 0 : 1));
    std::iota(order.begin(), order.end(), has_first_run_ ? 0 : 1);
    std::ranges::stable_sort(order, std::greater(),
                             [&loads](std::size_t run) { return loads[run]; });
    return order;
  }

  // Moves a few layers at a time from one run to another while that improves `best`, whose other
  // choices stay. Returns whether anything moved.
  bool move_layers(RunLengths& runs, LayerPlacement& best) {
    constexpr double kActionsPerLayer = 20;  // that take as long as preparing its simulation
    const ScriptCosts* script = request_.run.script.get();
    const double actions = simulated_actions(best.plan) *
                               (script == nullptr ? 1 : 1 + simulated_calls(best.plan, *script)) +
                           kActionsPerLayer * num_layers();
    bool has_moved = false;
    for (int count = 1; count <= 2;) {
      const RunLengths before = runs;
      const std::vector<std::size_t> order = runs_by_load(runs);
      for (std::size_t pair = 0; pair < order.size() * order.size() && actions_left_ > 0; ++pair) {
        const std::size_t from = order[pair / order.size()];
        const std::size_t to = order[order.size() - 1 - pair % order.size()];
        if (from == to || runs[from] - count < least_[from]) {
          continue;
        }
        RunLengths changed = runs;
        changed[from] -= count;
        changed[to] += count;
        LayerPlacement found = offer_other_stages(best, stages_of(changed), ranking_);
        actions_left_ -= actions;
        if (is_better_placement(found, best)) {
          best = std::move(found);
          runs = std::move(changed);
          has_moved = true;
        }
      }
      count = runs == before ? count + 1 : 1;
    }
    return has_moved;
  }

  // Alternates between moving layers and choosing how they run.
  LayerPlacement improved(RunLengths runs) {
    constexpr int kMostRounds = 3;
    LayerPlacement best = offer_schedules(request_, stages_of(runs), ranking_);
    for (int round = 0; groups_.size() > 2 && round < kMostRounds && move_layers(runs, best);
         ++round) {
      best = offer_schedules(request_, stages_of(runs), ranking_);
    }
    return best;
  }

  const PlanRequest& request_;
  PlacementRanking& ranking_;
  const std::vector<std::string> names_;
  RankGroups groups_;  // these three and `least_` are by run
  std::vector<double> speeds_;
  std::vector<double> memory_;
  const bool has_first_run_;
  RunLengths least_;
  RunLengths first_;                   // where the search starts
  std::vector<double> seconds_ = {0};  // of all layers before each cut
  std::vector<double> bytes_ = {0};
  double actions_left_;
};

}  // namespace

LayerPlacement first_cut(const PlanRequest& request, const DeviceChain& chain,
                         PlacementRanking& ranking) {
  return CutSearch(request, chain, ranking, 0).screened();
}

LayerPlacement best_cut(const PlanRequest& request, const DeviceChain& chain,
                        PlacementRanking& ranking, double most_actions) {
  LayerPlacement best = CutSearch(request, chain, ranking, most_actions).best();
  if (best.plan.recompute != Recompute::kNothing && !request.recompute) {
    PlanRequest without = request;  // another cut may fit without it
    without.recompute = Recompute::kNothing;
    return std::ranges::min(best, best_cut(without, chain, ranking, most_actions),
                            is_better_placement);
  }
  return best;
}

LayerPlacement place_layers(const PlanRequest& request) {
  constexpr double kMostActions = 2e6;
  std::vector<int> order;
  if (request.placement.orders_by_links) {
    for (const auto& group : internal::device_clusters(request.cluster, request.workers)) {
      order.insert(order.end(), group.begin(), group.end());
    }
  } else {
    order.resize(request.workers);
    std::iota(order.begin(), order.end(), 0);
  }
  std::ranges::rotate(order, order.begin() + 1);
  DeviceChain chain{.groups = {}, .ends = DeviceChain::Ends::kTogether};
  for (const int device : order) {
    chain.groups.push_back({device});
  }
  PlacementRanking ranking(request);
  best_cut(request, chain, ranking, kMostActions);
  return ranking.chosen();
}

}  // namespace millrace
