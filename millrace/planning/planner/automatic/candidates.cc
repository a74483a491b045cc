#include "millrace/planning/planner/automatic/candidates.h"

#include <fmt/format.h>

#include <algorithm>
#include <numeric>
#include <optional>
#include <set>
#include <tuple>
#include <unordered_map>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/planning/planner/internal/numbers.h"
#include "millrace/planning/planner/internal/requests.h"
#include "millrace/planning/planner/internal/search_size.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/planner/pipedream/cuts.h"
#include "millrace/planning/planner/placed.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/sim/frozen_memory.h"

namespace millrace::internal {
namespace {

constexpr int kMostMicrobatches = 256;
// Stages that planners are asked for one by one.
constexpr int kMostStages = 8;
// Planners whose time rises with layers x layers x workers are asked up to so many steps.
constexpr double kMostSlowSteps = 4e7;
// Planner `pipedream` is asked for given stages of a layer graph up to so many, some seconds.
constexpr double kMostGraphSteps = 1.2e7;
// A pipeline of more stages is too much to simulate beside others.
constexpr int kMostInLine = 128;
constexpr int kMostWorkersForLines = 4096;

// Whether a planner or schedule has refused, which is an answer; anything else passes through.
template <typename Make>
bool refused(const Make& make) {
  try {
    make();
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kInvalidArgument && error.code() != ErrorCode::kUnsupported) {
      throw;
    }
    return true;
  }
  return false;
}

class Collector {
 public:
  explicit Collector(const PlanRequest& request) : request_(request) {
    for (const LayerProfile& layer : request.profile.layers) {
      layers_.emplace(layer.name, &layer);
    }
  }

  Candidates collect() {
    ask_planners();
    for (const ScheduleEntry& entry : offered_schedules()) {
      for (const Plan& stages : pool_) {
        for (const int m : microbatches_for(stages.num_stages())) {
          add(entry, stages, m);
        }
      }
      if (!entry.builtin->deals) {
        add_placed(entry);
      }
    }
    std::stable_sort(made_.all.begin(), made_.all.end(),
                     [](const Candidate& a, const Candidate& b) {
                       const auto key = [](const Candidate& c) {
                         return std::tuple(c.bound_s, c.plan.num_used_ranks(), c.plan.num_stages(),
                                           c.plan.microbatches);
                       };
                       return key(a) < key(b);
                     });
    return std::move(made_);
  }

 private:
  Plan plan_or_note(const std::string& planner, const PlanRequest& request) {
    try {
      return make_plan(planner, request);
    } catch (const Error& error) {
      const std::string note = fmt::format(
          "searches of planner {} were skipped: they are too slow for this many workers", planner);
      if (is_search_too_large(error) && std::ranges::count(made_.left_out, note) == 0) {
        made_.left_out.push_back(note);
      }
      throw;
    }
  }

  void ask(const std::string& planner, const PlanRequest& request) {
    Plan plan;
    if (refused([&] { plan = plan_or_note(planner, request); })) {
      return;
    }
    plan.workers = request_.workers;
    const bool known = std::any_of(pool_.begin(), pool_.end(),
                                   [&](const Plan& other) { return other.stages == plan.stages; });
    if (!known) {
      pool_.push_back(std::move(plan));
    }
  }

  // The simplest first: of equal stages the first planner's name stays.
  void ask_planners() {
    const auto num_layers = static_cast<int>(request_.profile.layers.size());
    const double slow_steps =
        static_cast<double>(num_layers) * num_layers * static_cast<double>(request_.workers);
    const bool slow_ones = slow_steps <= kMostSlowSteps;
    placed_by_ = slow_ones ? "pipedream" : "equal-time";
    PlanRequest free = request_;
    free.schedule.reset();
    free.refuses = {};
    free.ranked = {};
    ask("one", free);
    ask("data-parallel", free);
    if (slow_ones) {
      ask("pipedream", free);
      ask("pipedream-2bw", free);
      ask_for_fewer_machines(free);
    } else {
      made_.left_out.emplace_back(
          "planners pipedream and pipedream-2bw were skipped: they are too slow for this many "
          "layers and workers");
    }
    ask_for_lines(free);
    if (!request_.stages && request_.replicas.size() <= 1) {
      const int most = std::min({request_.workers, num_layers, kMostStages});
      double graph_steps = 0;
      for (int stages = 2; stages <= most; ++stages) {
        PlanRequest given = free;
        given.stages = stages;
        graph_steps += steps_of_graph();
        if (slow_ones && graph_steps <= kMostGraphSteps) {
          ask("pipedream", given);
        }
        ask("equal-time", given);
      }
      if (slow_ones && graph_steps > kMostGraphSteps) {
        made_.left_out.emplace_back(
            "planner pipedream was skipped for some stage counts: the layer graph has too many "
            "cuts to search");
      }
    } else {
      ask("equal-time", free);
    }
  }

  // These planners spread over all workers whenever their formula gains by it. Stages that then
  // span machines can simulate slower than the plan for fewer machines.
  void ask_for_fewer_machines(PlanRequest request) {
    const int machine_size = request.cluster.levels.front().size;
    const int machines = (request.workers + machine_size - 1) / machine_size;
    for (const int count : std::set<int>{1, machines / 2, machines - 1}) {
      if (count >= 1 && count < machines) {
        request.workers = count * machine_size;
        for (const char* planner : {"data-parallel", "pipedream", "pipedream-2bw"}) {
          ask(planner, request);
        }
      }
    }
  }

  // Asks the planners that give every stage one device.
  void ask_for_lines(PlanRequest request) {
    std::vector<std::string> names;
    for (const PlannerEntry& entry : planners()) {
      if (entry.traits.offers_chains) {
        names.push_back(entry.name);
      }
    }
    if (names.empty()) {
      return;
    }
    const auto limit_workers = [&](int most, const char* reason) {
      request.workers = most;
      made_.left_out.push_back(fmt::format("planners {} were limited to {} workers: {}",
                                           join(names, " and "), most, reason));
    };
    if (!request.stages &&
        std::min<int64_t>(request.workers, std::ssize(request.profile.layers)) > kMostInLine) {
      limit_workers(kMostInLine, "longer pipelines are too large to simulate");
    }
    if (request.workers > kMostWorkersForLines) {
      limit_workers(kMostWorkersForLines, "they compare every pair of devices");
    }
    for (const std::string& name : names) {
      ask(name, request);
    }
    request.schedule = "pipedream";  // without a flush, only the slowest stage counts
    for (const std::string& name : names) {
      ask(name, request);
    }
  }

  // Of planner `pipedream` for a given number of stages, where the cuts of the layer graph are not
  // in one order: it looks at all three that hold one another.
  double steps_of_graph() {
    if (is_chain(request_.profile)) {
      return 0;
    }
    if (!nested_cuts_) {
      nested_cuts_ = 0;
      const Cuts cuts(request_.profile);
      for (int last = 0; last < cuts.count() && !cuts.ordered(); ++last) {
        for (const int cut : cuts.inside(last)) {
          *nested_cuts_ += static_cast<double>(cuts.inside(cut).size());
        }
      }
    }
    return *nested_cuts_;
  }

  std::vector<ScheduleEntry> offered_schedules() const {
    if (request_.schedule) {
      return {find_schedule(*request_.schedule)};
    }
    std::vector<ScheduleEntry> offered;
    for (const ScheduleEntry& entry : schedules()) {
      if (!entry.builtin->only_by_name && has_flush(*entry.builtin)) {
        offered.push_back(entry);
      }
    }
    return offered;
  }

  std::vector<int> microbatches_for(int stages) const {
    if (request_.microbatches) {
      return {*request_.microbatches};
    }
    std::set<int> counts = {stages, 2 * stages};
    for (int m = 1; m <= kMostMicrobatches; m *= 2) {
      counts.insert(m);
    }
    return {counts.begin(), counts.end()};
  }

  // A sample at least for every microbatch and replica.
  bool splits(const ScheduleConfig& config) const {
    return config.num_parts() <= request_.profile.samples_per_microbatch;
  }

  void add(const ScheduleEntry& entry, const Plan& stages, int microbatches) {
    Plan plan = stages;
    plan.schedule = entry.name;
    plan.microbatches = microbatches;
    ScheduleConfig config;
    if (refused([&] { config = schedule_config(plan); }) || why_refused(entry, config) ||
        !splits(config)) {
      return;
    }
    keep(entry, std::move(plan), config);
  }

  void add_placed(const ScheduleEntry& entry) {
    const int directions = entry.builtin->directions;
    for (int copies = 1; copies <= request_.workers; ++copies) {
      const bool wanted = request_.replicas.empty() ? request_.workers % copies == 0
                                                    : copies == request_.replicas.front();
      const int ranks = request_.workers / copies;
      const int stages = ranks * std::max(entry.builtin->chunks, 1);
      if (!wanted || (request_.straight && copies > 1) ||
          (entry.builtin->chunks == 1 && directions == 1 && copies > 1 && ranks == 1) ||
          stages > kMostPlaced || (request_.stages && stages != *request_.stages) ||
          stages > static_cast<int>(request_.profile.layers.size())) {
        continue;
      }
      PlanRequest placed = request_;
      placed.stages.reset();
      placed.replicas.clear();
      placed.refuses = {};
      placed.ranked = {};
      Plan plan;
      for (const int m : microbatches_for(ranks)) {
        const ScheduleConfig config{.num_ranks = ranks, .num_microbatches = m, .copies = copies};
        if (why_refused(entry, config) || !splits(config)) {
          continue;
        }
        // Stages and places do not depend on the number of microbatches.
        if (plan.stages.empty() && refused([&] {
              plan = make_placed_plan(placed_by_, placed, entry.name, config, &placed_stages_);
            })) {
          break;
        }
        plan.microbatches = m;
        keep(entry, plan, config);
      }
    }
  }

  void keep(const ScheduleEntry& entry, Plan plan, const ScheduleConfig& config) {
    plan.recompute = request_.recompute.value_or(Recompute::kNothing);
    plan.shard = request_.shard.value_or(Shard::kNothing);
    plan.rule = request_.rule.value_or("bsp");
    plan.rule_options = request_.rule ? request_.rule_options : Value::map();
    plan.memory.clear();
    plan.notes.clear();
    // Planners agree, and a schedule's own places can be those of a plan.
    const bool known = std::any_of(made_.all.begin(), made_.all.end(), [&](const Candidate& other) {
      return other.plan.schedule == plan.schedule && other.plan.microbatches == plan.microbatches &&
             other.plan.stages == plan.stages;
    });
    if (known) {
      return;
    }
    Candidate candidate{std::move(plan)};
    weigh(entry, config, candidate);
    made_.all.push_back(std::move(candidate));
  }

  void weigh(const ScheduleEntry& entry, const ScheduleConfig& config, Candidate& candidate) const {
    const Plan& plan = candidate.plan;
    const bool flush = has_flush(*entry.builtin);
    std::vector<double> busy_s(at(plan.workers), 0.0);
    std::vector<double> weight_bytes(at(plan.workers), 0.0);
    const std::vector<StageLink> links = stage_links(plan, request_.profile.edges);
    std::vector<double> through_s;  // of one microbatch, by the longest way through each stage
    for (const PlanStage& stage : plan.stages) {
      double before_s = 0;  // stages on other branches run beside this one
      for (const StageLink& link : links) {
        if (link.to == std::ssize(through_s)) {
          before_s = std::max(before_s, through_s[at(link.from)]);
        }
      }
      double compute_s = 0;
      double first_s = 0;
      double bytes = 0;
      double frozen_bytes = 0;
      for (const std::string& name : stage.layers) {
        const LayerProfile& layer = *layers_.at(name);
        compute_s += layer.compute_s();
        first_s += layer.forward_s + layer.input_gradient_s;
        bytes += static_cast<double>(layer.parameter_bytes);
        frozen_bytes += static_cast<double>(first_read_frozen_bytes(layer));
      }
      if (frozen_bytes > 0) {
        frozen_bytes /= static_cast<double>(frozen_weight_sharers(stage, request_.run));
      }
      const auto replicas = static_cast<int64_t>(stage.ranks.size());
      // Replicas that are threads may share one optimizer state.
      const bool may_share = request_.run.fuses_updates && plan.shard == Shard::kNothing;
      const double state_buffers =
          request_.run.optimizer_buffers / static_cast<double>(may_share ? replicas : 1);
      double speed = 0;
      double slowest_s = 0;
      for (const int rank : stage.ranks) {
        speed = std::max(speed, request_.cluster.speed_of(rank));
        busy_s[at(rank)] +=
            compute_s / static_cast<double>(replicas) / request_.cluster.speed_of(rank);
        slowest_s = std::max(slowest_s, busy_s[at(rank)]);
        weight_bytes[at(rank)] += (2.0 + state_buffers) * bytes /
                                  static_cast<double>(plan.shard == Shard::kNothing ? 1 : replicas);
        weight_bytes[at(rank)] += frozen_bytes;
        candidate.weight_bytes = std::max(candidate.weight_bytes, weight_bytes[at(rank)]);
      }
      const bool in_line = entry.builtin->deals && flush;
      candidate.bound_s = std::max(candidate.bound_s, slowest_s + (in_line ? before_s : 0.0));
      through_s.push_back(before_s + first_s / speed / config.num_parts());
      // With a flush a step holds one microbatch's whole way; replicas without one take turns.
      const double turns = entry.builtin->deals && !flush ? static_cast<double>(replicas) : 1;
      candidate.bound_s = std::max({candidate.bound_s, flush ? through_s.back() : 0.0,
                                    reduction_s(stage.ranks, bytes) / turns});
    }
    // Rounding must not lift it over what the simulator adds up.
    candidate.bound_s *= 1 - 1e-9;
    candidate.actions = simulated_actions(plan);
  }

  // That an update takes at least; of sharding and other rules than bsp nothing is known here.
  double reduction_s(std::vector<int> ranks, double bytes) const {
    if (ranks.size() == 1 || bytes == 0 || request_.rule.value_or("bsp") != "bsp" ||
        request_.shard.value_or(Shard::kNothing) != Shard::kNothing) {
      return 0;
    }
    std::sort(ranks.begin(), ranks.end());
    return request_.run.all_reduce_s ? request_.run.all_reduce_s(ranks, bytes)
                                     : request_.cluster.all_reduce_s(ranks, bytes);
  }

  // Several stages a rank on more than so many places are not for a quick comparison.
  static constexpr int kMostPlaced = 64;

  const PlanRequest& request_;
  std::unordered_map<std::string, const LayerProfile*> layers_;
  std::vector<Plan> pool_;
  std::string placed_by_ = "pipedream";  // for schedules that hold several stages a rank
  PlacedStages placed_stages_;
  std::optional<double> nested_cuts_;  // threes that hold one another, see steps_of_graph
  Candidates made_;
};

}  // namespace

Candidates candidates_for(const PlanRequest& request) {
  const Cluster unlimited = without_memory_limit(request.cluster);
  return Collector(on_cluster(request, unlimited)).collect();
}

}  // namespace millrace::internal
