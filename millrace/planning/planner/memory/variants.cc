#include "millrace/planning/planner/memory/variants.h"

#include <algorithm>
#include <limits>
#include <map>
#include <numeric>
#include <optional>
#include <set>
#include <utility>

#include "millrace/planning/planner/internal/given_stages.h"
#include "millrace/planning/planner/internal/requests.h"
#include "millrace/planning/planner/memory/balance.h"
#include "millrace/planning/planner/ranking.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/schedule/split.h"

namespace millrace::internal {
namespace {

constexpr int kEveryCountUpTo = 8;  // of stages, replicas and microbatches
constexpr int64_t kMaxVariantMicrobatches = 1024;
constexpr double kEstimationWork = 3e6;

const ScheduleBuiltin& builtin_of(const Plan& plan) {
  return *find_schedule(plan.schedule).builtin;
}

// The replicas of each stage, for pipelines on at most `devices` devices that the request allows.
std::vector<std::vector<int>> pipeline_shapes(const PlanRequest& request, int devices) {
  if (request.replicas.size() > 1) {
    return {request.replicas};
  }
  const int given = request.straight ? 1 : request.replicas.empty() ? 0 : request.replicas.front();
  const int max_stages =
      std::min(devices / std::max(given, 1), static_cast<int>(request.profile.layers.size()));
  std::vector<std::vector<int>> shapes;
  for (int stages = 1; stages <= max_stages; ++stages) {
    if (request.stages ? stages != *request.stages
                       : stages > kEveryCountUpTo && devices % stages != 0 && stages < max_stages) {
      continue;
    }
    const int most = given > 0 ? given
                               : static_cast<int>(std::min<int64_t>(
                                     devices / stages, request.profile.samples_per_microbatch));
    const int fewest = given > 0 || devices > kEveryCountUpTo ? most : 1;
    for (int replicas = most; replicas >= fewest; --replicas) {
      shapes.emplace_back(static_cast<std::size_t>(stages), replicas);
    }
  }
  return shapes;
}

// `like` with these stages, on consecutive ranks.
Plan with_shape(Plan like, const StageEnds& ends, const std::vector<int>& replicas,
                const Profile& profile) {
  like.stages = split_plan(plan_of_runs(profile, ends, replicas), like.split_parts).stages;
  return like;
}

// The seeds, and the shapes with time-balanced stages under the first schedule that can run them.
std::vector<Plan> layouts_of(const PlanRequest& request, std::vector<Plan> seeds,
                             bool moves_layers) {
  const auto dealing =
      std::ranges::find_if(seeds, [](const Plan& seed) { return builtin_of(seed).deals; });
  if (!moves_layers || dealing == seeds.end()) {
    return seeds;
  }
  Plan like = *dealing;
  like.workers = request.workers;
  for (const std::vector<int>& shape :
       pipeline_shapes(request, request.workers / like.split_parts)) {
    const Plan empty = with_shape(like, StageEnds(shape.size(), 0), shape, request.profile);
    Plan plan = with_stage_ends(
        empty, StageBalance(empty, {}, request).fastest(std::numeric_limits<double>::max()).value(),
        request.profile);
    if (std::ranges::none_of(seeds, [&plan](const Plan& other) {
          return other.schedule == plan.schedule && other.stages == plan.stages;
        })) {
      seeds.push_back(std::move(plan));
    }
  }
  return seeds;
}

// Largest first. Every microbatch of every replica has a sample.
std::vector<int> microbatch_counts(const PlanRequest& request, Plan plan) {
  if (request.microbatches) {
    return {*request.microbatches};
  }
  const int own = std::exchange(plan.microbatches, 1);
  const int64_t samples = request.profile.samples_per_microbatch /
                          (has_flush(builtin_of(plan)) ? schedule_config(plan).num_parts() : 1);
  const auto most = static_cast<int>(std::min(samples, kMaxVariantMicrobatches));
  std::set<int, std::greater<>> counts = {own, most};
  for (int count = 1; count < most; count = count < kEveryCountUpTo ? count + 1 : 2 * count) {
    counts.insert(count);
  }
  std::erase_if(counts, [samples](int count) { return count < 1 || count > samples; });
  return {counts.begin(), counts.end()};
}

std::vector<Shard> shard_levels(const PlanRequest& request, const Plan& plan) {
  if (request.shard || plan.max_replicas() == 1 || plan.rule != "bsp" ||
      !has_flush(builtin_of(plan))) {
    return {request.shard.value_or(Shard::kNothing)};
  }
  return {Shard::kNothing, Shard::kZero1, Shard::kZero2, Shard::kZero3};
}

std::vector<Recompute> recompute_levels(const PlanRequest& request) {
  if (request.recompute) {
    return {*request.recompute};
  }
  return {Recompute::kNothing, Recompute::kStage, Recompute::kLayer};
}

bool is_one_process(const PlanSimulation& run) {
  const std::vector<int>& nodes = run.node_of_rank;
  return !nodes.empty() && std::ranges::count(nodes, nodes.front()) == std::ssize(nodes);
}

// Estimates the memory of the variants of one layout. Activations do not depend on the number of
// replicas, and weights, gradients and optimizer state do not depend on the microbatches. Where the
// layout allows it, two small simulations therefore stand in for a large one.
class LayoutProbe {
 public:
  LayoutProbe(const PlanRequest& request, const Plan& layout, double& work_left)
      : request_(request), work_left_(work_left), replicas_(layout.max_replicas()) {
    separable_ = builtin_of(layout).deals && has_flush(builtin_of(layout)) &&
                 layout.num_used_ranks() == layout.num_stages() * replicas_ * layout.split_parts;
  }

  // By stage. Empty if the plan cannot run, or if the budget is spent.
  std::vector<MemoryUse> memory(const Plan& plan) {
    if (why_refused(find_schedule(plan.schedule), schedule_config(plan))) {
      return {};
    }
    if (!separable_) {
      const std::optional<SimulatedPlan> trial =
          pay(plan) ? PlanRanking(request_).try_plan(plan) : std::nullopt;
      return trial ? memory_by_stage(trial->plan) : std::vector<MemoryUse>();
    }
    std::vector<MemoryUse> memory = activations(plan);
    const std::vector<MemoryUse>& state = state_of(plan);
    memory.resize(std::min(memory.size(), state.size()));
    for (std::size_t stage = 0; stage < memory.size(); ++stage) {
      for (const auto part : kStateParts) {
        memory[stage].*part = state[stage].*part;
      }
    }
    return memory;
  }

 private:
  static constexpr int64_t MemoryUse::*kStateParts[] = {
      &MemoryUse::weight_bytes, &MemoryUse::gradient_bytes, &MemoryUse::optimizer_bytes};

  bool pay(const Plan& plan) {
    const double work = simulation_work(plan, request_.profile);
    const bool affordable = work <= work_left_;
    work_left_ -= affordable ? work : 0;
    return affordable;
  }

  // With only so many replicas, each with its present share of the batch.
  std::vector<MemoryUse> simulate_narrow(Plan plan, int replicas) {
    plan.workers = 0;
    for (PlanStage& stage : plan.stages) {
      stage.ranks.resize(static_cast<std::size_t>(replicas * plan.split_parts));
      std::iota(stage.ranks.begin(), stage.ranks.end(), plan.workers);
      plan.workers += replicas * plan.split_parts;
    }
    if (!pay(plan)) {
      return {};
    }
    const Cluster cluster = free_cluster(plan.workers);
    const Profile profile = with_samples(
        request_.profile,
        std::max<int64_t>(1, request_.profile.samples_per_microbatch * replicas / replicas_));
    PlanRequest narrow{profile, cluster, plan.workers, {}, {}, false};
    narrow.run = without_placement(request_.run);
    if (plan.rule == "bsp" && is_one_process(request_.run)) {  // replicas may share their state
      narrow.run.node_of_rank.assign(static_cast<std::size_t>(plan.workers), 0);
    }
    narrow.run.policy.clear();
    narrow.run.on_demand = false;
    plan.rule = "bsp";
    plan.rule_options = Value::map();
    const std::optional<SimulatedPlan> trial = PlanRanking(narrow).try_plan(plan);
    return trial ? memory_by_stage(trial->plan) : std::vector<MemoryUse>();
  }

  const std::vector<MemoryUse>& activations(Plan plan) {
    const auto [known, added] = activations_.try_emplace({plan.microbatches, plan.recompute});
    if (added) {
      plan.shard = Shard::kNothing;
      known->second = simulate_narrow(std::move(plan), 1);
    }
    return known->second;
  }

  // State has the form a + b / replicas, so two and four replicas determine it for more.
  const std::vector<MemoryUse>& state_of(Plan plan) {
    const auto [known, added] = state_.try_emplace(plan.shard);
    std::vector<MemoryUse>& state = known->second;
    if (!added) {
      return state;
    }
    plan.schedule = "1f1b";  // which runs a single microbatch
    plan.microbatches = 1;
    state = simulate_narrow(plan, std::min(replicas_, 4));
    const std::vector<MemoryUse> of_two =
        replicas_ > 4 ? simulate_narrow(plan, 2) : std::vector<MemoryUse>();
    for (std::size_t stage = 0; stage < std::min(state.size(), of_two.size()); ++stage) {
      for (const auto part : kStateParts) {
        const int64_t quarter = of_two[stage].*part - state[stage].*part;
        state[stage].*part += quarter / replicas_ * 4 - quarter;
      }
    }
    return state;
  }

  const PlanRequest& request_;
  double& work_left_;
  int replicas_;
  bool separable_ = false;
  std::map<std::pair<int, Recompute>, std::vector<MemoryUse>> activations_;
  std::map<Shard, std::vector<MemoryUse>> state_;
};

// The bound spreads all work evenly over the ranks. The estimate adds the pipeline's bubble and the
// gradients' reduction; ZeRO-2 and ZeRO-3 repeat theirs for every microbatch.
void estimate_time(PlanVariant& variant, const PlanRequest& request) {
  const Plan& plan = variant.plan;
  const double parts = has_flush(builtin_of(plan)) ? schedule_config(plan).num_parts() : 1;
  double work_s = 0;
  double parameter_bytes = 0;
  for (const LayerProfile& layer : request.profile.layers) {
    work_s += parts * layer.time_factor(1 / parts) *
              (layer.compute_s() + (plan.recompute == Recompute::kNothing ? 0 : layer.forward_s));
    parameter_bytes += static_cast<double>(layer.parameter_bytes);
  }
  variant.bound_s = (1 - 1e-9) * work_s / plan.num_used_ranks() /
                    std::ranges::max(request.cluster.relative_speed);
  const double reduction_s =
      request.cluster.all_reduce_s(plan.stages.front().ranks, parameter_bytes / plan.num_stages());
  const double repeats = plan.shard == Shard::kZero3   ? 1.5 * plan.microbatches
                         : plan.shard == Shard::kZero2 ? 0.5 * (plan.microbatches + 1)
                                                       : 1;
  variant.step_s =
      variant.bound_s * (plan.microbatches + plan.num_stages() - 1) / plan.microbatches +
      repeats * reduction_s;
}

double estimate_load(const PlanVariant& variant, const std::vector<MemoryUse>& memory,
                     const PlanRequest& request) {
  double load = 0;
  for (std::size_t stage = 0; stage < memory.size(); ++stage) {
    for (const int rank : variant.plan.stages[stage].ranks) {
      load = std::max(load, static_cast<double>(memory[stage].total()) /
                                relative_memory(request.cluster, rank));
    }
  }
  if (!variant.movable) {
    return load;
  }
  const StageBalance balance(variant.plan, memory, request);
  return std::min(load, balance.load(balance.smallest()));
}

}  // namespace

std::vector<PlanVariant> plan_variants(const PlanRequest& request, const std::vector<Plan>& seeds,
                                       bool moves_layers) {
  std::vector<PlanVariant> variants;
  const std::vector<Plan> layouts = layouts_of(request, seeds, moves_layers);
  double work_left = 0;
  for (Plan plan : layouts) {
    work_left += kEstimationWork / static_cast<double>(layouts.size());
    LayoutProbe probe(request, plan, work_left);
    const bool movable = moves_layers && builtin_of(plan).deals && plan.num_stages() > 1;
    for (const int microbatches : microbatch_counts(request, plan)) {
      for (const Shard shard : shard_levels(request, plan)) {
        for (const Recompute recompute : recompute_levels(request)) {
          plan.microbatches = microbatches;
          plan.shard = shard;
          plan.recompute = recompute;
          if (const std::vector<MemoryUse> memory = probe.memory(plan); !memory.empty()) {
            PlanVariant& variant = variants.emplace_back(PlanVariant{plan, movable});
            variant.load = estimate_load(variant, memory, request);
            estimate_time(variant, request);
          }
        }
      }
    }
  }
  return variants;
}

double simulation_work(const Plan& plan, const Profile& profile) {
  constexpr double kActionsPerLayer = 2;  // for summing the profile
  constexpr double kMessagesPerAction = 8;
  // Sharded replicas send to all the others.
  const double meetings = plan.shard == Shard::kNothing ? 0
                          : plan.shard == Shard::kZero1 ? 2
                                                        : 3.0 * plan.microbatches;
  return simulated_actions(plan) + kActionsPerLayer * static_cast<double>(profile.layers.size()) +
         meetings * plan.num_used_ranks() * plan.max_replicas() / kMessagesPerAction;
}

std::vector<MemoryUse> memory_by_stage(const Plan& plan) {
  std::vector<MemoryUse> memory;
  for (const PlanStage& stage : plan.stages) {
    memory.push_back(plan.memory.at(static_cast<std::size_t>(stage.ranks.front())));
  }
  return memory;
}

}  // namespace millrace::internal
