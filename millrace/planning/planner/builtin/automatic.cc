// Planner auto: compares whole configurations - stages by several planners, schedule, microbatches,
// recompute, sharding - and ranks them by simulated time. Our own; what the request fixes stays
// fixed. A schedule without a flush, or another rule than bsp, comes only from the request.
//
// Exact only among what it compares. A candidate whose bound is above the tenth best so far, or
// whose weights alone do not fit, is not simulated. If memory rules out a candidate that may be the
// fastest, memory/search.h adds the fastest plan that fits. Work is counted in simulated actions
// and never by a clock, so that all processes of a run come to one answer. planner/ranking.h
// chooses.
#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <ranges>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/planning/planner/automatic/candidates.h"
#include "millrace/planning/planner/internal/search_size.h"
#include "millrace/planning/planner/memory/search.h"
#include "millrace/planning/planner/memory/shortage.h"
#include "millrace/planning/planner/ranking.h"

namespace millrace::builtin_planners {
namespace {

constexpr std::size_t kBest = 10;
// Some seconds of simulation.
constexpr double kMostActions = 1e6;
// Layouts of the candidates from which the search for memory starts.
constexpr std::size_t kMemorySeeds = 4;

// The simulator sets up every rank, and on a huge cluster most are idle.
Plan without_idle_tail(Plan plan) {
  plan.workers = std::min(plan.workers, internal::kAlwaysSearchedWorkers);
  for (const PlanStage& stage : plan.stages) {
    plan.workers = std::max(plan.workers, std::ranges::max(stage.ranks) + 1);
  }
  return plan;
}

class Auto {
 public:
  explicit Auto(const PlanRequest& request) : request_(request), ranking_(request_) {
    if (!request_.schedule) {
      request_.run.policy.clear();
    }
  }

  Plan run() {
    const internal::Candidates candidates = internal::candidates_for(request_);
    for (const internal::Candidate& candidate : candidates.all) {
      try_candidate(candidate);
    }
    if (too_large_s_ < nth_s(1) || (ranking_.fitting().empty() && unseen_ > 0)) {
      search_memory(candidates.all);
    }
    if (ranking_.fitting().empty()) {
      refuse();
    }
    const SimulatedPlan chosen = ranking_.chosen();
    if (request_.ranked) {
      report(chosen);
    }
    Plan plan = chosen.plan;
    plan.workers = request_.workers;
    plan.objective_s = chosen.step_s;
    plan.memory.clear();
    plan.notes = candidates.left_out;
    plan.notes.insert(
        plan.notes.begin(),
        fmt::format(
            "stages by planner {}; {} of {} candidates simulated, {} pruned by a lower bound on "
            "their time, {} too large for a device's memory, {} rejected{}",
            plan.planner, simulated_, candidates.all.size() + extra_, slower_, too_large_, refused_,
            unseen_ > 0 ? fmt::format(", {} skipped as too large to simulate", unseen_) : ""));
    return plan;
  }

 private:
  // Returns the step of the plan in this place among those that fit, or infinity.
  double nth_s(std::size_t place) const {
    const std::vector<const SimulatedPlan*> plans = ranking_.fitting();
    return plans.size() < place ? std::numeric_limits<double>::infinity()
                                : plans[place - 1]->step_s;
  }

  void try_candidate(const internal::Candidate& candidate) {
    if (candidate.bound_s > nth_s(kBest)) {
      ++slower_;
      return;
    }
    if (candidate.weight_bytes > largest_device_bytes()) {
      ++too_large_;
      too_large_s_ = std::min(too_large_s_, candidate.bound_s);
      return;
    }
    const bool uses_reserve = candidate.actions > actions_left_ &&
                              candidate.plan.num_stages() == 1 &&
                              candidate.plan.num_used_ranks() == request_.workers;
    judge(candidate.plan, candidate.actions, uses_reserve ? reserve_left_ : actions_left_);
  }

  double largest_device_bytes() const {
    const std::vector<double>& each = request_.cluster.device_memory_bytes;
    return each.empty() ? request_.cluster.memory_bytes : std::ranges::max(each);
  }

  // The most promising layouts. One under 1f1b leads, because it keeps the fewest activations.
  std::vector<Plan> memory_seeds(const std::vector<internal::Candidate>& candidates) const {
    std::vector<Plan> seeds;
    const auto add_first = [&](const auto& wanted) {
      const auto found = std::ranges::find_if(candidates, [&](const internal::Candidate& each) {
        return wanted(each.plan) && each.actions <= kMostActions &&
               std::ranges::count(seeds, each.plan.stages, &Plan::stages) == 0 &&
               !(request_.refuses && request_.refuses(each.plan));
      });
      if (found != candidates.end()) {
        seeds.push_back(found->plan);
      }
    };
    add_first([](const Plan& plan) { return plan.schedule == "1f1b"; });
    for (std::size_t i = 1; i < kMemorySeeds; ++i) {
      add_first([](const Plan& /*plan*/) { return true; });
    }
    return seeds;
  }

  void search_memory(const std::vector<internal::Candidate>& candidates) {
    const std::vector<Plan> seeds = memory_seeds(candidates);
    internal::MemorySearch search(request_, seeds, true);
    if (search.find_any()) {
      Plan plan = search.find_fastest().plan;
      if (std::ranges::find(seeds, plan.stages, &Plan::stages) == seeds.end()) {
        plan.planner = "auto";
      }
      ++extra_;
      judge(plan, 0, actions_left_);
    } else if (ranking_.fitting().empty() && search.smallest()) {
      consider_small_candidates(candidates, search);
      throw internal::nothing_fits(search.smallest()->plan, request_, seeds, true);
    }
  }

  // A candidate would be chosen under a higher limit, so it counts as the smallest plan too.
  void consider_small_candidates(const std::vector<internal::Candidate>& candidates,
                                 internal::MemorySearch& search) {
    const double searched_bytes = search.smallest()->load;
    double actions_left = kMostActions;
    for (const internal::Candidate& candidate : candidates) {
      if (candidate.weight_bytes < searched_bytes && candidate.actions <= actions_left) {
        actions_left -= candidate.actions;
        search.consider(candidate.plan);
      }
    }
  }

  void judge(const Plan& plan, double actions, double& actions_left) {
    if (actions > actions_left) {
      ++unseen_;
      return;
    }
    const std::optional<SimulatedPlan> found = ranking_.try_plan(without_idle_tail(plan));
    ++(found ? simulated_ : refused_);
    actions_left -= found ? actions : 0;
    if (found && !found->fits()) {
      ++too_large_;
      too_large_s_ = std::min(too_large_s_, found->step_s);
    }
  }

  // Tells the request of the chosen plan, and then of the fastest others.
  void report(const SimulatedPlan& chosen) const {
    std::vector<const SimulatedPlan*> plans = ranking_.fitting();
    std::ranges::stable_partition(plans,
                                  [&](const auto* each) { return each->plan == chosen.plan; });
    for (const SimulatedPlan* each : plans | std::views::take(kBest)) {
      RankedPlan ranked{each->plan, each->step_s, reason(each->plan)};
      ranked.plan.workers = request_.workers;
      ranked.plan.memory.clear();
      request_.ranked(ranked);
    }
  }

  std::string reason(const Plan& plan) const {
    const Simulation simulation =
        simulate_plan(plan, request_.profile, request_.cluster,
                      request_.profile.samples_per_microbatch, request_.run);
    const auto bytes =
        static_cast<double>(std::ranges::max(plan.memory, {}, &MemoryUse::total).total());
    double most_busy_s = 0;
    std::size_t busiest = 0;
    for (std::size_t rank = 0; rank < simulation.ranks.size(); ++rank) {
      if (simulation.ranks[rank].busy_s > most_busy_s) {
        most_busy_s = simulation.ranks[rank].busy_s;
        busiest = rank;
      }
    }
    const double busy = simulation.window_s > 0 ? most_busy_s / simulation.window_s : 0;
    return fmt::format(
        "rank {} computes {:.0f}% of the time, all used ranks {:.0f}%; peak memory {} of {} per "
        "device; ranks used: {}",
        busiest, 100 * busy, 100 * (1 - simulation.bubble_fraction), format_bytes(bytes),
        format_bytes(largest_device_bytes()), plan.num_used_ranks());
  }

  [[noreturn]] void refuse() const {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("no plan of {} on {} meets all restrictions{}; relax "
                            "stages, replicas, microbatches or the schedule",
                            counted(std::ssize(request_.profile.layers), "layer"),
                            counted(request_.workers, "worker"),
                            unseen_ > 0 ? ", or the plans that do are too large to simulate" : ""));
  }

  PlanRequest request_;
  PlanRanking ranking_;
  double actions_left_ = kMostActions;
  double reserve_left_ = kMostActions / 10;  // so that pipelines cannot crowd out data parallelism
  double too_large_s_ = std::numeric_limits<double>::infinity();  // the fastest that does not fit
  int simulated_ = 0;
  int slower_ = 0;
  int too_large_ = 0;
  int refused_ = 0;
  int unseen_ = 0;
  std::size_t extra_ = 0;
};

}  // namespace

Plan automatic(const PlanRequest& request) { return Auto(request).run(); }

}  // namespace millrace::builtin_planners
