// Planner auto: compares whole configurations - stages by several planners, schedule, microbatches,
// recompute, sharding - and ranks them by simulated time. Our own; what the request fixes stays
// fixed. A schedule without a flush, or another rule than bsp, comes only from the request.
//
// Exact only among what it compares. A candidate whose bound is above the tenth best so far, or
// whose weights alone do not fit, is not simulated. If memory rules out a candidate that may be the
// fastest, memory/search.h adds the fastest plan that fits. Work is counted in simulated actions
// and never by a clock, so that all processes of a run come to one answer. Among plans of equal
// time the simpler one stands first: fewer workers, stages and microbatches, and no recompute.
#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <tuple>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/planner/automatic/candidates.h"
#include "millrace/planner/internal/search_size.h"
#include "millrace/planner/memory/fit.h"
#include "millrace/planner/memory/search.h"
#include "millrace/planner/memory/shortage.h"
#include "millrace/planner/planner.h"

namespace millrace::builtin_planners {
namespace {

constexpr std::size_t kBest = 10;
// Some seconds of simulation.
constexpr double kMostActions = 1e6;
// Layouts of the candidates from which the search for memory starts.
constexpr std::size_t kMemorySeeds = 4;

struct Judged {
  RankedPlan ranked;
  int order = 0;  // in which it was tried

  auto key() const {
    const Plan& plan = ranked.plan;
    // Seconds to 24 bits: what differs by rounding is equal.
    return std::tuple(static_cast<float>(ranked.step_s), plan.num_used_ranks(), plan.num_stages(),
                      plan.microbatches, plan.recompute, plan.shard, order);
  }
};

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
  explicit Auto(const PlanRequest& request) : request_(request) {
    if (!request_.schedule) {
      request_.run.policy.clear();
    }
  }

  Plan run() {
    const internal::Candidates candidates = internal::candidates_for(request_);
    for (const internal::Candidate& candidate : candidates.all) {
      try_candidate(candidate);
    }
    if (best_.empty() ? too_large_ + unseen_ > 0 : too_large_s_ < best_.front().ranked.step_s) {
      search_memory(candidates.all);
    }
    if (best_.empty()) {
      refuse();
    }
    for (const Judged& judged : best_) {
      if (request_.ranked) {
        request_.ranked(judged.ranked);
      }
    }
    Plan plan = best_.front().ranked.plan;
    plan.objective_s = best_.front().ranked.step_s;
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
  double tenth_s() const {
    return best_.size() < kBest ? std::numeric_limits<double>::infinity()
                                : best_.back().ranked.step_s;
  }

  void try_candidate(const internal::Candidate& candidate) {
    if (candidate.bound_s > tenth_s()) {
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
      const bool known = std::ranges::any_of(best_, [&plan](const Judged& judged) {
        const Plan& other = judged.ranked.plan;
        return std::tie(other.stages, other.schedule, other.microbatches, other.recompute,
                        other.shard) ==
               std::tie(plan.stages, plan.schedule, plan.microbatches, plan.recompute, plan.shard);
      });
      double unlimited = std::numeric_limits<double>::infinity();
      if (!known) {
        ++extra_;
        judge(plan, 0, unlimited);
      }
    } else if (best_.empty() && search.smallest()) {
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
        if (const auto trial = internal::try_plan(candidate.plan, request_);
            trial && !trial->fits) {
          search.consider(*trial);
        }
      }
    }
  }

  // Simulates the plan and keeps it if it fits and is among the best.
  void judge(const Plan& plan, double actions, double& actions_left) {
    if (actions > actions_left) {
      ++unseen_;
      return;
    }
    if (request_.refuses && request_.refuses(plan)) {
      ++refused_;
      return;
    }
    Simulation simulation;
    try {
      actions_left -= actions;
      simulation = simulate_plan(without_idle_tail(plan), request_.profile, request_.cluster,
                                 request_.profile.samples_per_microbatch, request_.run);
    } catch (const Error& error) {
      if (error.code() != ErrorCode::kInvalidArgument && error.code() != ErrorCode::kUnsupported) {
        throw;
      }
      ++refused_;
      return;
    }
    ++simulated_;
    const std::vector<MemoryUse> memory = memory_by_rank(simulation);
    if (memory_shortage(memory, request_.cluster)) {
      ++too_large_;
      too_large_s_ = std::min(too_large_s_, simulation.step_s);
      return;
    }
    const auto bytes = static_cast<double>(std::ranges::max(memory, {}, &MemoryUse::total).total());
    Judged judged{{plan, simulation.step_s, reason(plan, simulation, bytes)}, simulated_};
    const auto place =
        std::upper_bound(best_.begin(), best_.end(), judged,
                         [](const Judged& a, const Judged& b) { return a.key() < b.key(); });
    best_.insert(place, std::move(judged));
    if (best_.size() > kBest) {
      best_.pop_back();
    }
  }

  std::string reason(const Plan& plan, const Simulation& simulation, double bytes) const {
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
  std::vector<Judged> best_;  // at most kBest, best first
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
