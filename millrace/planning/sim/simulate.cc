#include "millrace/planning/sim/simulate.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <limits>
#include <map>
#include <numeric>
#include <set>
#include <string_view>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/core/shard_range.h"
#include "millrace/planning/rule/local_clipping.h"
#include "millrace/planning/schedule/layerwise.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/schedule/split.h"
#include "millrace/planning/sim/held_memory.h"
#include "millrace/planning/sim/internal/engine.h"
#include "millrace/planning/sim/internal/memory.h"
#include "millrace/planning/sim/internal/run_list.h"
#include "millrace/planning/sim/link_codecs.h"
#include "millrace/planning/sim/script_costs.h"
#include "millrace/planning/sim/script_step.h"
#include "millrace/planning/sim/split.h"

namespace millrace {
namespace {

using internal::RankRun;

// Steps simulated with a flush where one does not stand for all.
constexpr int64_t kStepsOfUnlikeOnes = 60;
// Without a flush: rounds of replicas without a common factor grow large.
constexpr int64_t kMostSteps = 8192;
// Some 15 GB.
constexpr double kMostActions = 5e7;

struct Span {
  double first_s = std::numeric_limits<double>::infinity();
  double last_s = 0;
  void add(const TraceEvent& event) {
    first_s = std::min(first_s, event.start_s);
    last_s = std::max(last_s, event.end_s);
  }
  double length_s() const { return last_s > first_s ? last_s - first_s : 0.0; }
};

// Spans over the actions of steps below `num_steps`.
Span span_of(const std::vector<RankRun>& runs, int64_t num_steps, bool compute_only) {
  Span span;
  for (const RankRun& run : runs) {
    for (std::size_t i = 0; i < run.actions.size(); ++i) {
      if (run.actions[i].step < num_steps &&
          (!compute_only || is_compute(run.actions[i].action.kind))) {
        span.add(run.trace.events[i]);
      }
    }
  }
  return span;
}

double busy_s(const RankRun& run, int64_t num_steps) {
  double sum_s = 0;
  for (std::size_t i = 0; i < run.actions.size(); ++i) {
    if (run.actions[i].step < num_steps && is_compute(run.actions[i].action.kind)) {
      sum_s += run.trace.events[i].end_s - run.trace.events[i].start_s;
    }
  }
  return sum_s;
}

// Seconds between minibatches once the pipeline is full and before it drains, see simulate().
// Minibatches that leave together, a round of replicas, count as a whole.
double steady_period_s(const std::vector<RankRun>& runs, const LoweredSchedule& lowered,
                       int64_t num_steps) {
  std::vector<double> done_s(num_steps, 0.0);  // end of each minibatch's last backward
  int64_t ahead = 0;  // most steps that some rank's forwards run ahead of its backwards
  for (const RankRun& run : runs) {
    int64_t newest = 0;
    for (std::size_t i = 0; i < run.actions.size(); ++i) {
      const ActionKind kind = run.actions[i].action.kind;
      const int64_t step = run.actions[i].step;
      if (kind == ActionKind::kForward) {
        newest = std::max(newest, step);
      } else if (is_compute(kind)) {
        done_s[step] = std::max(done_s[step], run.trace.events[i].end_s);
        ahead = std::max(ahead, newest - step);
      }
    }
  }
  const int64_t round = lowered.round_steps;
  const int64_t first = ahead;
  const int64_t last = num_steps - 1 - ahead;
  const int64_t rounds = (last - first) / 2 / round;
  const int64_t middle = last - (rounds > 0 ? rounds * round : (last - first) - (last - first) / 2);
  if (last > middle) {
    return (done_s[last] - done_s[middle]) / static_cast<double>(last - middle);
  }
  if (num_steps > 1) {
    return (done_s.back() - done_s.front()) / static_cast<double>(num_steps - 1);
  }
  return done_s[0];
}

// Mean time between the ends of successive steps over the later two thirds.
double mean_period_s(const std::vector<RankRun>& runs, int64_t num_steps) {
  std::vector<double> done_s(static_cast<std::size_t>(num_steps), 0.0);
  for (const RankRun& run : runs) {
    for (std::size_t i = 0; i < run.actions.size(); ++i) {
      double& last_s = done_s[static_cast<std::size_t>(run.actions[i].step)];
      last_s = std::max(last_s, run.trace.events[i].end_s);
    }
  }
  const int64_t first = num_steps / 3;
  return (done_s.back() - done_s[static_cast<std::size_t>(first)]) /
         static_cast<double>(num_steps - 1 - first);
}

// The same of parts on demand: a step is done with every so many parts, in the order in which whole
// copies are done with them.
double mean_period_on_demand_s(const std::vector<RankRun>& runs, const LoweredSchedule& lowered,
                               int64_t num_steps) {
  std::vector<std::vector<double>> done_s(lowered.stage_ranks.front().size());  // by copy
  for (std::size_t stage = 0; stage < lowered.stage_ranks.size(); ++stage) {
    for (std::size_t copy = 0; copy < done_s.size(); ++copy) {
      const int rank = lowered.stage_ranks[stage][copy];
      const std::size_t size = lowered.ranks[rank].size();
      const std::vector<TraceEvent>& events = runs[rank].trace.events;
      done_s[copy].resize(events.size() / size);
      for (std::size_t step = 0; step < done_s[copy].size(); ++step) {
        double& last_s = done_s[copy][step];
        last_s = std::max(last_s, events[(step + 1) * size - 1].end_s);
      }
    }
  }
  std::vector<double> all_s;
  for (const std::vector<double>& own_s : done_s) {
    all_s.insert(all_s.end(), own_s.begin(), own_s.end());
  }
  std::sort(all_s.begin(), all_s.end());
  const int64_t first = num_steps / 3;
  const std::size_t parts = static_cast<std::size_t>(first + 1) * done_s.size();
  return (all_s.back() - all_s[parts - 1]) / static_cast<double>(num_steps - 1 - first);
}

double last_end_s(const std::vector<RankRun>& runs) {
  double last_s = 0;
  for (const RankRun& run : runs) {
    last_s = std::max(last_s, run.ended_s);
  }
  return last_s;
}

int64_t sum_of_largest(std::vector<int64_t> bytes, std::size_t count) {
  std::ranges::sort(bytes, std::greater<>());
  bytes.resize(count);
  return std::accumulate(bytes.begin(), bytes.end(), int64_t{0});
}

// The ZeRO units of a stage that hold a tied weight which a layer of a later unit uses.
std::set<std::size_t> tied_units(const PlanStage& stage, const Profile& profile,
                                 const std::vector<TiedWeight>& ties) {
  std::map<std::string_view, int64_t> bytes_of_layer;
  for (const LayerProfile& layer : profile.layers) {
    bytes_of_layer[layer.name] = layer.parameter_bytes;
  }
  std::vector<int64_t> layer_bytes;
  for (const std::string& name : stage.layers) {
    layer_bytes.push_back(bytes_of_layer.at(name));
  }
  const std::vector<ShardUnit> units = shard_units(layer_bytes);
  std::map<std::pair<std::string, std::string>, std::set<std::size_t>> units_of_weight;
  for (const TiedWeight& tie : ties) {
    for (std::size_t u = 0; u < units.size(); ++u) {
      for (int l = units[u].first_layer; l < units[u].end_layer; ++l) {
        const std::string& name = stage.layers[static_cast<std::size_t>(l)];
        if (name == tie.owner || name == tie.user) {
          units_of_weight[{tie.owner, tie.name}].insert(u);
        }
      }
    }
  }
  std::set<std::size_t> tied;
  for (const auto& [weight, users] : units_of_weight) {
    if (users.size() > 1) {
      tied.insert(*users.begin());
    }
  }
  return tied;
}

// A layerwise pass holds the weights of one unit and the gradients of two. Returns how much more it
// holds because the `tied` units stay whole next to the others.
int64_t tied_unit_bytes(const StageCost& cost, const std::set<std::size_t>& tied, Shard shard) {
  std::vector<int64_t> others = cost.unit_bytes;
  int64_t whole = 0;
  for (const std::size_t unit : tied) {
    whole += std::exchange(others.at(unit), int64_t{0});
  }
  const auto extra = [&](std::size_t count) {
    return whole + sum_of_largest(others, count) - sum_of_largest(cost.unit_bytes, count);
  };
  return extra(2) + (shard == Shard::kZero3 ? extra(1) : 0);
}

// stage_costs() with the copies of tied weights, and with their whole units as workspace.
std::vector<StageCost> costs_with_ties(const Plan& plan, const Profile& profile,
                                       const Cluster& cluster, const LoweredSchedule& lowered,
                                       const std::vector<TiedWeight>& ties, double samples) {
  if (ties.empty()) {
    return stage_costs(plan, profile, samples);
  }
  const Profile tied = with_tied_copies(profile, ties, plan, cluster);
  std::vector<StageCost> costs = stage_costs(plan, tied, samples);
  if (!lowered.flush) {
    const std::vector<int64_t> relayed = relayed_tie_bytes(ties, plan);
    for (std::size_t s = 0; s < relayed.size(); ++s) {
      costs[s].workspace_bytes += relayed[s];
    }
  }
  for (const int stage : layerwise_stages(lowered)) {
    const auto s = static_cast<std::size_t>(stage);
    costs[s].workspace_bytes +=
        tied_unit_bytes(costs[s], tied_units(plan.stages[s], tied, ties), plan.shard);
  }
  return costs;
}

// Sets the memory that the rank's own stages take under the load.
void apply_replica_loads(const SimulationInput& input, const RankTrace& rank,
                         std::vector<StageCost>& costs) {
  for (const int stage : rank.stages) {
    const auto s = static_cast<std::size_t>(stage);
    const auto replica = static_cast<std::size_t>(input.lowered.replica_of(rank.rank, stage));
    const ReplicaLoad& load = input.load.stages[s].replicas[replica];
    StageCost& cost = costs[s];
    cost = input.costs[s];
    for (int64_t* bytes : {&cost.stash_bytes, &cost.recomputed_bytes, &cost.kept_bytes}) {
      *bytes = std::llround(static_cast<double>(*bytes) * load.stash_factor);
    }
    cost.store_bytes = load.store_bytes;
  }
}

}  // namespace

Simulation simulate(const SimulationInput& input) {
  std::vector<RankRun> runs = internal::Engine(input).run();
  const bool flush = input.lowered.flush;
  const bool alike = !input.on_demand && input.load.distinct_steps == 0 &&
                     internal::steps_are_alike(input.lowered, internal::traits_of_rule(input));
  const int64_t measured_steps = flush && alike ? 1 : input.num_steps;
  Span whole = span_of(runs, input.num_steps, false);
  whole.last_s = std::max(whole.last_s, last_end_s(runs));

  Simulation simulation;
  simulation.window_s = span_of(runs, measured_steps, true).length_s();
  if (!flush) {
    simulation.step_s = steady_period_s(runs, input.lowered, input.num_steps);
  } else if (input.num_steps == 1) {
    simulation.step_s = whole.length_s();
  } else if (alike) {
    simulation.step_s = span_of(runs, 1, false).length_s();
  } else {
    simulation.step_s = input.on_demand
                            ? mean_period_on_demand_s(runs, input.lowered, input.num_steps)
                            : mean_period_s(runs, input.num_steps);
  }
  std::vector<StageCost> costs = input.costs;
  for (RankRun& run : runs) {
    RankSimulation rank;
    rank.busy_s = busy_s(run, measured_steps);
    if (simulation.window_s > 0) {
      rank.bubble_fraction = (simulation.window_s - rank.busy_s) / simulation.window_s;
    }
    if (!input.load.stages.empty()) {
      apply_replica_loads(input, run.trace, costs);
    }
    internal::RankMemory memory =
        internal::memory_of(run, input.lowered, costs, input.optimizer_buffers);
    rank.peak_stash_bytes = memory.peak.stash_bytes;
    rank.peak_in_flight = memory.peak_in_flight;
    rank.peak_weight_versions = memory.peak_weight_versions;
    rank.memory = memory.peak;
    if (!run.actions.empty()) {
      simulation.total_slots += simulation.window_s;
      simulation.idle_slots += simulation.window_s - rank.busy_s;
    }
    simulation.ranks.push_back(rank);
    simulation.memory.push_back(std::move(memory.curve));
  }
  if (simulation.total_slots > 0) {
    simulation.bubble_fraction = simulation.idle_slots / simulation.total_slots;
  }

  simulation.link_codecs = input.link_codecs;
  simulation.trace.source = "simulated";
  simulation.trace.num_steps = input.num_steps;
  simulation.trace.step_s = simulation.step_s;
  simulation.trace.window_s = whole.length_s();
  for (RankRun& run : runs) {
    simulation.trace.ranks.push_back(std::move(run.trace));
  }
  return simulation;
}

std::vector<MemoryUse> memory_by_rank(const Simulation& simulation) {
  std::vector<MemoryUse> memory;
  for (const RankSimulation& rank : simulation.ranks) {
    memory.push_back(rank.memory);
  }
  return memory;
}

int64_t steady_steps(int num_ranks, int64_t microbatches, int64_t round_steps) {
  // To fill and to drain it takes as many as are in flight each; between them a long pipeline
  // need not run as many again to show its period.
  constexpr int64_t kMostBetween = 296;
  const int64_t full = 2 * ((num_ranks + microbatches - 1) / microbatches);
  const int64_t least = full + std::min(full + 40, kMostBetween);
  const int64_t wanted = std::max(least, 8 * round_steps);
  return wanted <= kMostSteps ? (wanted + round_steps - 1) / round_steps * round_steps
                              : std::max(kMostSteps, least);
}

double simulated_actions(const Plan& plan) {
  const ScheduleBuiltin& builtin = *find_schedule(plan.schedule).builtin;
  constexpr double kActionsEach = 6;  // F and B, and to send and receive both
  if (has_flush(builtin)) {
    const bool alike =
        plan.max_replicas() == 1 || internal::steps_are_alike(find_rule(plan.rule).traits);
    return kActionsEach * plan.num_stages() * schedule_config(plan).num_parts() *
           static_cast<double>(alike ? 1 : kStepsOfUnlikeOnes);
  }
  int64_t round = 1;
  for (const PlanStage& stage : plan.stages) {
    round = std::min(std::lcm(round, std::ssize(stage.ranks) / plan.parts_of(stage)), kMostSteps);
  }
  // Replicas that are dealt to take whole minibatches in turn.
  const int64_t parts = builtin.deals ? plan.microbatches : schedule_config(plan).num_parts();
  const int64_t steps =
      steady_steps(plan.num_used_ranks() / plan.split_parts, parts, builtin.deals ? round : 1);
  return kActionsEach * plan.num_stages() * static_cast<double>(steps * parts);
}

int64_t representative_steps(const LoweredSchedule& lowered, const std::string& rule) {
  return lowered.flush && !internal::steps_are_alike(lowered, find_rule(rule).traits)
             ? kStepsOfUnlikeOnes
             : 1;
}

Simulation simulate_plan(const Plan& plan, const Profile& profile, const Cluster& cluster,
                         int64_t batch, const PlanSimulation& run) {
  if (plan.stages.empty() || plan.stages[0].ranks.empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                "expected a plan of at least one stage with a rank, found none");
  }
  if (plan.split_parts > 1) {
    Simulation simulation =
        simulate_plan(plan_of_part(plan, 0), profile_of_part(profile, plan, cluster),
                      cluster_of_part(cluster, plan.split_parts), batch, run);
    spread_over_parts(simulation, plan);
    for (RankSimulation& rank : simulation.ranks) {  // a part's overhead is not that of every rank
      rank.memory.temporary_bytes = rank.memory.process_bytes = 0;
    }
    correct_peaks(simulation, plan, profile, {.overhead = run.overhead});
    return simulation;
  }
  if (batch < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected a batch of at least 1 sample, found {}", batch));
  }
  if (const double actions = simulated_actions(plan); actions > kMostActions) {
    throw Error(
        ErrorCode::kUnsupported,
        fmt::format("{} and {} under schedule {} are {:.0f} million actions to "
                    "simulate, but the limit is {:.0f} million; use fewer stages or microbatches",
                    counted(plan.num_stages(), "stage"), counted(plan.microbatches, "microbatch"),
                    plan.schedule, actions / 1e6, kMostActions / 1e6));
  }
  const Schedule schedule = make_schedule(plan.schedule, schedule_config(plan), run.policy);
  const std::vector<StageLink> links = stage_links(plan, profile.edges);
  int64_t num_steps = 1;
  if (!schedule.flush) {
    const int64_t round = schedule.period_microbatches / schedule.num_microbatches;
    num_steps = run.num_steps.value_or(
        steady_steps(plan.num_used_ranks(), schedule.num_microbatches, round));
  }
  const LoweredSchedule lowered =
      lower(schedule, plan, num_steps, links, run.clips && !clips_locally(plan));
  const double even_samples = samples_per_part(schedule, batch);
  PlanLoad load = run.load == nullptr
                      ? PlanLoad()
                      : run.load->of_plan({plan, profile, lowered, even_samples, run.on_demand});
  const double samples = load.samples.value_or(even_samples);
  if (run.script != nullptr) {
    load = load_of_sizes(plan, profile, lowered, batch);
  }
  SimulationInput input{
      .lowered = lowered,
      .costs = costs_with_ties(plan, profile, cluster, lowered, run.ties, samples),
      .cluster = cluster,
      .rule = plan.rule,
      .num_steps = num_steps,
      .optimizer_buffers = run.optimizer_buffers};
  if (schedule.flush) {
    const int64_t shown =
        run.on_demand ? kStepsOfUnlikeOnes : representative_steps(lowered, plan.rule);
    input.num_steps = run.num_steps.value_or(std::max(shown, load.distinct_steps));
  }
  for (StageCost& cost : input.costs) {
    if (!run.overlaps) {
      cost.pieces.clear();
    }
    if (run.script != nullptr) {  // simulate_script_step() counts the update
      cost.update_s = cost.shared_update_s = 0;
    }
    if (run.keeps_weight_casts && plan.shard != Shard::kZero3) {
      cost.workspace_bytes += cost.parameter_bytes / 2 * (schedule.flush ? 1 : 2);
    }
  }
  share_weights(input.costs, plan, profile, run);
  input.batch = static_cast<double>(batch);
  input.rule_options = plan.rule_options;
  input.bucket_bytes = plan.bucket_bytes;
  input.core_s_per_sent_byte = run.core_s_per_sent_byte;
  input.fuses_updates =
      run.fuses_updates && !run.clips && (run.ties.empty() || plan.num_stages() == 1);
  input.shares_updates = run.fuses_updates && !run.has_buckets && !run.node_of_rank.empty();
  input.node_of_rank = run.node_of_rank;
  input.seed = run.seed;
  input.link_bytes = link_bytes(plan, profile, links, samples);
  input.link_codecs = choose_link_codecs(run.boundary_codec, input);
  input.all_reduce_s = run.all_reduce_s;
  if (run.script != nullptr) {  // and the exchange of gradients
    input.all_reduce_s = [](const std::vector<int>&, double) { return 0.0; };
    input.bucket_bytes = 0;
    input.num_steps = 1;
  }
  input.pairwise_shards = run.pairwise_shards;
  input.on_demand = run.on_demand;
  input.slowdown = run.slowdown;
  input.load = std::move(load);
  Simulation simulation = simulate(input);
  correct_peaks(simulation, plan, profile, run);
  if (run.script != nullptr) {
    simulate_script_step(simulation, plan, profile, cluster, run);
    add_script_memory(simulation, plan, profile, run);
  }
  return simulation;
}

}  // namespace millrace
