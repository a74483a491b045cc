#include "millrace/planning/planner/placement/layer_placement.h"

#include <algorithm>
#include <functional>
#include <limits>
#include <numeric>
#include <optional>
#include <utility>

#include "millrace/planning/planner/device_chain/device_clusters.h"
#include "millrace/planning/planner/internal/chain_cuts.h"
#include "millrace/planning/sim/script_step.h"

namespace millrace {
namespace {

// The number of layers in each run of the chain: the last group's first ones, and then those of
// each group. The first run is empty if the ends are apart.
using RunLengths = std::vector<int>;

class CutSearch {
 public:
  CutSearch(const PlanRequest& request, const DeviceChain& chain, PlanRanking& ranking,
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

  SimulatedPlan screened() const {
    return offer_schedules(request_, stages_of(first_), ranking_, SearchEffort::kScreening);
  }

  SimulatedPlan best() {
    SimulatedPlan found = improved(first_);
    if (const std::optional<RunLengths> runs = balanced_with_less_traffic(first_)) {
      return std::ranges::min(found, improved(*runs), is_better_plan);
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

  // Balances the time within the weights' memory, or else that memory, without regard to links and
  // activations. The first run ends at the first of the `cuts`.
  RunLengths balanced(std::vector<int> cuts) const {
    if (std::reduce(least_.begin(), least_.end()) == num_layers()) {
      return least_;
    }
    const int stages = static_cast<int>(groups_.size()) - 1;
    const int pieces = static_cast<int>(cuts.size());
    cuts.push_back(num_layers());
    const auto sum = [&](const std::vector<double>& sums, int stage, int first, int end) {
      return sums[cuts[end]] - sums[cuts[first]] + (stage + 1 == stages ? sums[cuts.front()] : 0);
    };
    const auto fill = [&](int stage, int first, int end) {
      return sum(bytes_, stage, first, end) / memory_[stage + 1];
    };
    std::optional<internal::StageEnds> ends =
        internal::minimax_cuts(stages, pieces, [&](int stage, int first, int end) {
          return fill(stage, first, end) > 1
                     ? internal::kNoCut
                     : sum(seconds_, stage, first, end) / speeds_[stage + 1];
        });
    ends = ends ? ends : internal::minimax_cuts(stages, pieces, fill);
    RunLengths runs = {cuts.front()};
    for (const int end : ends.value()) {
      runs.push_back(cuts[end] - std::reduce(runs.begin(), runs.end()));
    }
    return runs;
  }

  // Returns the best balanced cut among those at smaller activations than `runs`, if any. In a
  // convolutional network, small activations are too far apart for move_layers() to reach.
  std::optional<RunLengths> balanced_with_less_traffic(RunLengths runs) const {
    const auto bytes_at = [&](int cut) {
      return cut == 0 ? 0 : request_.profile.layers[cut - 1].output_bytes;
    };
    std::vector<int> cuts = all_cuts();
    std::optional<SimulatedPlan> best;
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
      SimulatedPlan found = offer_schedules(request_, stages_of(runs), ranking_);
      if (!best || is_better_plan(found, *best)) {
        best = std::move(found);
        best_runs = runs;
      }
    }
    return best_runs;
  }

  // Returns the seconds that each run's group computes in a call.
  std::vector<double> loads_of(const RunLengths& runs) const {
    std::vector<double> loads;
    int begin = 0;
    for (const int length : runs) {
      loads.push_back((seconds_[begin + length] - seconds_[begin]) / speeds_[loads.size()]);
      begin += length;
    }
    loads.front() = loads.back() += loads.front();
    return loads;
  }

  // Returns the runs, the busiest first.
  std::vector<std::size_t> runs_by_load(const RunLengths& runs) const {
    const std::vector<double> loads = loads_of(runs);
    std::vector<std::size_t> order(runs.size() - (has_first_run_ ? 0 : 1));
    std::iota(order.begin(), order.end(), has_first_run_ ? 0 : 1);
    std::ranges::stable_sort(order, std::greater(),
                             [&loads](std::size_t run) { return loads[run]; });
    return order;
  }

  // Moves a few layers at a time from one run to another while that improves `best`, whose other
  // choices stay. Returns whether anything moved.
  bool move_layers(RunLengths& runs, SimulatedPlan& best) {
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
        if (best.fits() && loads_of(changed)[to] >= best.cost_s) {  // no schedule can hide that
          continue;
        }
        SimulatedPlan found = offer_other_stages(best, stages_of(changed), ranking_);
        actions_left_ -= actions;
        if (is_better_plan(found, best)) {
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
  SimulatedPlan improved(RunLengths runs) {
    constexpr int kMostRounds = 3;
    SimulatedPlan best = offer_schedules(request_, stages_of(runs), ranking_);
    for (int round = 0; groups_.size() > 2 && round < kMostRounds && move_layers(runs, best);
         ++round) {
      best = offer_schedules(request_, stages_of(runs), ranking_);
    }
    return best;
  }

  const PlanRequest& request_;
  PlanRanking& ranking_;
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

SimulatedPlan first_cut(const PlanRequest& request, const DeviceChain& chain,
                        PlanRanking& ranking) {
  return CutSearch(request, chain, ranking, 0).screened();
}

SimulatedPlan best_cut(const PlanRequest& request, const DeviceChain& chain, PlanRanking& ranking,
                       double most_actions) {
  SimulatedPlan best = CutSearch(request, chain, ranking, most_actions).best();
  if (best.plan.recompute != Recompute::kNothing && !request.recompute) {
    PlanRequest without = request;  // another cut may fit without it
    without.recompute = Recompute::kNothing;
    return std::ranges::min(best, best_cut(without, chain, ranking, most_actions), is_better_plan);
  }
  return best;
}

SimulatedPlan place_layers(const PlanRequest& request) {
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
  PlanRanking ranking(request);
  best_cut(request, chain, ranking, kMostActions);
  return ranking.chosen();
}

}  // namespace millrace
