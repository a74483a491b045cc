// DFLOP's optimizer: the encoder and the language model get separate ranks, each part with its own
// number of stages and replicas. It enumerates the divisions of the workers, their factorings and
// the microbatch counts, and estimates a step as (microbatches + stages - 1) x the slowest stage.
//
// Source: DFLOP (SIGMOD 2026, arXiv 2603.25120), as in the repository BDAI-Research/DFLOP. Our
// reconstruction: the estimate only orders the candidates. The first ones are simulated on the
// data's own sample sizes, and the fastest that fits in memory wins. Stages within a part have
// equal times. Tensor parallelism is not searched, because a plan has one degree for all stages.
#include <fmt/format.h>

#include <algorithm>
#include <cstddef>
#include <map>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/planner/internal/given_stages.h"
#include "millrace/planner/internal/search_size.h"
#include "millrace/planner/memory/fit.h"
#include "millrace/planner/planner.h"
#include "millrace/schedule/registry.h"

namespace millrace::builtin_planners {
namespace {

// The search ends after simulating so many candidates that fit, or after trying so many in all.
constexpr int kDflopShortlist = 32;
constexpr std::size_t kDflopTrials = 256;
constexpr int kDflopMostMicrobatches = 256;

struct DflopCandidate {
  std::vector<int> ends{};      // of the stages, in layers
  std::vector<int> replicas{};  // by stage
  int microbatches = 1;
  double estimate_s = 0;
};

class DflopSearch {
 public:
  explicit DflopSearch(const PlanRequest& request)
      : request_(request), num_layers_(static_cast<int>(request.profile.layers.size())) {}

  Plan run() {
    // Workers idle, or the parts share their ranks, only where the restrictions leave no choice.
    for (const int encoder_layers : {request_.encoder_layers, 0}) {
      for (int workers = request_.workers; workers >= 1 && candidates_.empty(); --workers) {
        enumerate(encoder_layers, workers);
      }
    }
    std::ranges::stable_sort(candidates_, {}, &DflopCandidate::estimate_s);
    candidates_.resize(std::min(candidates_.size(), kDflopTrials));
    internal::check_search_size(shortlist_steps(), request_.workers);
    std::optional<Plan> best;
    int simulated = 0;
    for (const DflopCandidate& candidate : candidates_) {
      std::optional<Plan> plan = simulated_plan(candidate);
      simulated += plan ? 1 : 0;
      if (plan && (!best || plan->objective_s < best->objective_s)) {
        best = std::move(plan);
      }
      if (simulated == kDflopShortlist) {
        break;
      }
    }
    if (!best) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("planner `dflop` found no plan on {} ({}); relax stages, "
                              "replicas or microbatches, set recompute, or use more workers",
                              counted(request_.workers, "worker"), obstacle_));
    }
    return *std::move(best);
  }

 private:
  double shortlist_steps() const {
    constexpr double kStepsPerPass = 6000;  // to simulate one microbatch on one stage
    double steps = 0;
    for (int i = 0; i < kDflopShortlist && i < std::ssize(candidates_); ++i) {
      const DflopCandidate& candidate = candidates_[i];
      steps += kStepsPerPass * static_cast<double>(candidate.ends.size()) * candidate.microbatches *
               std::ranges::max(candidate.replicas);
    }
    return steps;
  }

  // The layouts on exactly `workers` ranks.
  void enumerate(int encoder_layers, int workers) {
    if (encoder_layers == 0) {
      for (const DflopCandidate& whole : layouts(0, num_layers_, workers)) {
        add(whole);
      }
      return;
    }
    for (int encoder_ranks = 1; encoder_ranks < workers; ++encoder_ranks) {
      for (const DflopCandidate& encoder : layouts(0, encoder_layers, encoder_ranks)) {
        for (DflopCandidate both : layouts(encoder_layers, num_layers_, workers - encoder_ranks)) {
          both.ends.insert(both.ends.begin(), encoder.ends.begin(), encoder.ends.end());
          both.replicas.insert(both.replicas.begin(), encoder.replicas.begin(),
                               encoder.replicas.end());
          add(std::move(both));
        }
      }
    }
  }

  // Layers [first, end) as stages x replicas = `ranks`.
  std::vector<DflopCandidate> layouts(int first, int end, int ranks) {
    std::vector<DflopCandidate> all;
    for (int stages = 1; stages <= std::min(ranks, end - first); ++stages) {
      if (ranks % stages == 0) {
        all.push_back({.ends = equal_time_ends(first, end, stages),
                       .replicas = std::vector(static_cast<std::size_t>(stages), ranks / stages)});
      }
    }
    return all;
  }

  const std::vector<int>& equal_time_ends(int first, int end, int stages) {
    std::vector<int>& ends = cuts_[{first, end, stages}];
    if (ends.empty()) {
      Profile part;
      part.layers.assign(request_.profile.layers.begin() + first,
                         request_.profile.layers.begin() + end);
      const Plan plan =
          find_planner("equal-time").make({part, request_.cluster, stages, stages, {}, true});
      for (const PlanStage& stage : plan.stages) {
        first += static_cast<int>(stage.layers.size());
        ends.push_back(first);
      }
    }
    return ends;
  }

  bool is_allowed(const std::vector<int>& replicas) const {
    const std::vector<int>& asked = request_.replicas;
    const auto all_have = [&replicas](int count) {
      return std::ranges::count(replicas, count) == std::ssize(replicas);
    };
    return (!request_.stages || *request_.stages == std::ssize(replicas)) &&
           (!request_.straight || all_have(1)) &&
           (asked.empty() || (asked.size() == 1 ? all_have(asked.front()) : asked == replicas));
  }

  // Adds the layout with each microbatch count 1, 2, 3, 4, 6, 8, 12, ... that the batch allows.
  void add(DflopCandidate layout) {
    if (!is_allowed(layout.replicas)) {
      return;
    }
    const int64_t samples =
        request_.profile.samples_per_microbatch / std::ranges::max(layout.replicas);
    const int64_t most =
        std::min<int64_t>(samples, request_.microbatches.value_or(kDflopMostMicrobatches));
    for (int m = request_.microbatches.value_or(1); m <= most;
         m += m < 4 ? 1 : m / (m % 3 == 0 ? 3 : 2)) {
      layout.microbatches = m;
      layout.estimate_s = estimate_s(layout);
      candidates_.push_back(layout);
    }
  }

  double estimate_s(const DflopCandidate& candidate) const {
    const double most_replicas = std::ranges::max(candidate.replicas);
    const double share = 1 / (most_replicas * candidate.microbatches);
    double slowest_s = 0;
    int layer = 0;
    for (std::size_t s = 0; s < candidate.ends.size(); ++s) {
      double stage_s = 0;
      for (; layer < candidate.ends[s]; ++layer) {
        const LayerProfile& own = request_.profile.layers[static_cast<std::size_t>(layer)];
        stage_s += own.compute_s() * own.time_factor(share);
      }
      slowest_s = std::max(slowest_s, stage_s * most_replicas / candidate.replicas[s]);
    }
    return static_cast<double>(candidate.microbatches + std::ssize(candidate.ends) - 1) * slowest_s;
  }

  // With its simulated step as the objective; nothing if it cannot run.
  std::optional<Plan> simulated_plan(const DflopCandidate& candidate) {
    Plan plan = internal::plan_of_runs(request_.profile, candidate.ends, candidate.replicas);
    plan.workers = request_.workers;
    plan.microbatches = candidate.microbatches;
    plan.schedule = request_.schedule.value_or(plan.schedule);
    plan.rule = request_.rule.value_or(plan.rule);
    plan.rule_options = request_.rule_options;
    plan.recompute = request_.recompute.value_or(plan.recompute);
    plan.shard = request_.shard.value_or(plan.shard);
    std::optional<std::string> obstacle = request_.refuses ? request_.refuses(plan) : std::nullopt;
    if (!obstacle) {
      const Simulation simulation =
          simulate_plan(plan, request_.profile, request_.cluster,
                        request_.profile.samples_per_microbatch, request_.run);
      plan.objective_s = simulation.step_s;
      obstacle = memory_shortage(memory_by_rank(simulation), request_.cluster);
    }
    if (obstacle) {
      obstacle_ = *std::move(obstacle);
      return std::nullopt;
    }
    return plan;
  }

  const PlanRequest& request_;
  int num_layers_;
  std::map<std::tuple<int, int, int>, std::vector<int>> cuts_;  // by equal_time_ends()'s arguments
  std::vector<DflopCandidate> candidates_;
  std::string obstacle_ = "no layout meets the restrictions";  // of the last candidate rejected
};

}  // namespace

Plan dflop(const PlanRequest& request) {
  if (request.encoder_layers < 0 || request.encoder_layers >= std::ssize(request.profile.layers)) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("expected an encoder of fewer than the model's {}, found {}",
                    counted(std::ssize(request.profile.layers), "layer"), request.encoder_layers));
  }
  if (request.schedule) {
    const ScheduleBuiltin& schedule = *find_schedule(*request.schedule).builtin;
    if (!schedule.deals || !has_flush(schedule)) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("planner `dflop` needs a schedule with a flush and one stage per "
                              "rank, found {}; use 1f1b or gpipe",
                              *request.schedule));
    }
  }
  return DflopSearch(request).run();
}

}  // namespace millrace::builtin_planners
