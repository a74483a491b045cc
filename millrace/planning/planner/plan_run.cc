#include "millrace/planning/planner/plan_run.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/planner/placed.h"
#include "millrace/planning/planner/placement/placed_weights.h"
#include "millrace/planning/planner/placement/tied_ends.h"
#include "millrace/planning/schedule/placed_schedules.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/schedule/split.h"
#include "millrace/planning/sim/split.h"

namespace millrace {
namespace {

bool has_equal_replicas(const Plan& plan) {
  return std::ranges::all_of(plan.stages, [&plan](const PlanStage& stage) {
    return plan.replicas_of(stage) == plan.max_replicas();
  });
}

// Returns the question for a placement, which chooses the open keys under any planner.
PlanRequest placed_request(const Profile& profile, const Cluster& cluster,
                           const ParallelConfig& keys, const PlanLimits& limits) {
  PlanRequest request = plan_request(profile, cluster, keys, limits);
  request.schedule = keys.schedule;
  if (std::ranges::count(limits.open_keys, "microbatches") > 0) {
    request.microbatches.reset();
  }
  if (std::ranges::count(limits.open_keys, "recompute") > 0) {
    request.recompute.reset();
  }
  request.placement.chooses_layout = keys.plan == "auto";
  return request;
}

class RunPlanner {
 public:
  RunPlanner(Profile profile, const Cluster& cluster, const ParallelConfig& keys, PlanLimits limits)
      : profile_(std::move(profile)),
        cluster_(cluster),
        limits_(std::move(limits)),
        chosen_{limits_.stages.value_or(Plan()), keys} {}

  ChosenPlan run() && {
    const ParallelConfig given = keys();
    try {
      choose_plan();
    } catch (const Error& error) {
      if (!is_memory_shortage(error) || !choose_sequence_parts(given)) {
        throw;
      }
    }
    keep_tied_ends_together();
    return std::move(chosen_);
  }

 private:
  const ParallelConfig& keys() const { return chosen_.keys; }
  bool is_open(const char* key) const { return std::ranges::count(limits_.open_keys, key) > 0; }
  bool chooses_run() const { return planner_chooses_run(keys(), limits_); }
  int num_parts() const {
    return keys().plan_is_file() ? chosen_.plan.split_parts : split_degree(keys());
  }
  PlanRequest whole_request() const { return plan_request(profile_, cluster_, keys(), limits_); }

  void adopt(Plan plan) {
    chosen_.plan = std::move(plan);
    adopt_choices(chosen_.plan, limits_, chosen_.keys);
  }

  void add_important_note(const std::string& note) {
    chosen_.notes.push_back(note);
    chosen_.important_notes.push_back(note);
  }

  std::optional<std::string> why_not(const Plan& plan) const {
    return limits_.refuses ? limits_.refuses(plan) : std::nullopt;
  }

  // Chooses the stages, and then the remedies for memory.
  void choose_plan() {
    if (!limits_.devices.empty()) {
      adopt(place_weights());
      return;
    }
    tolerating_frozen([this] { adopt(make_stages()); });
    if (limits_.check) {
      limits_.check(chosen_.plan);
    }
    tolerating_frozen([this] { fit_to_memory(); });
  }

  // Placement has a search of its own for 1f1b and gpipe. Another planner or schedule gives it the
  // stages.
  Plan place_weights() {
    PlanRequest request = placed_request(profile_, cluster_, keys(), limits_);
    PlanLimits limits = limits_;
    const bool has_own_search = (keys().plan == "auto" || keys().plan == "placement") &&
                                is_placed_schedule(placed_variant(keys().schedule));
    if (!has_own_search && !limits.stages) {
      chosen_.keys.microbatches = request.microbatches.value_or(2 * keys().workers);
      if (planner_traits(keys().plan).chooses_run) {
        chosen_.keys.plan = ParallelConfig().plan;
      }
      limits.stages = make_stages();
      limits.changes = StageChanges::kKeys;
    }
    return internal::place_weights(request, limits);
  }

  // Runs the step, and again without the frozen weights if no plan fits a measured limit. The
  // system can drop the pages of a file and read them again.
  void tolerating_frozen(const std::function<void()>& step) {
    try {
      step();
    } catch (const Error& error) {
      const auto has_frozen = [](const LayerProfile& layer) { return layer.frozen_bytes > 0; };
      if (!is_memory_shortage(error) || !limits_.is_memory_measured ||
          std::ranges::none_of(profile_.layers, has_frozen)) {
        throw;
      }
      profile_ = with_frozen_share(std::move(profile_), 0);
      step();
    }
  }

  // Plans with the fewest sequence parts that fit in memory. Returns false if there are none.
  bool choose_sequence_parts(const ParallelConfig& given) {
    if (limits_.stages || given.split != "none" || !limits_.sequence_splits ||
        limits_.sequence_splits(2).empty()) {
      return false;
    }
    for (int parts = 2; parts <= given.workers; ++parts) {
      if (given.workers % parts != 0) {
        continue;
      }
      chosen_.keys = given;
      chosen_.keys.split = "sequence";
      chosen_.keys.split_parts = parts;
      try {
        choose_plan();
      } catch (const Error&) {
        continue;  // the caller reports why the plan without parts failed
      }
      add_important_note(
          fmt::format("to fit in memory, each sequence is divided among {} workers", parts));
      return true;
    }
    return false;
  }

  void keep_tied_ends_together() {
    if (!may_move_tied_ends(chosen_.plan, keys(), limits_)) {
      return;
    }
    PlanRequest request = whole_request();
    request.refuses = limits_.refuses;
    if (is_open("recompute")) {
      request.recompute.reset();
    }
    if (std::optional<Plan> plan = internal::plan_with_tied_ends_together(chosen_.plan, request)) {
      adopt(*std::move(plan));
    }
  }

  // Returns a plan for the ranks of one part, with a group of ranks in place of each.
  Plan on_groups(const Plan& of_part) const {
    const int parts = num_parts();
    Plan plan = parts > 1 ? split_plan(of_part, parts) : of_part;
    if (keys().split == "sequence") {
      plan.layer_splits = limits_.sequence_splits(parts);
    }
    return plan;
  }

  // Returns the given stages, with the formula's times for them.
  Plan given_stages() const {
    Plan plan = *limits_.stages;
    if (limits_.changes == StageChanges::kNone) {
      return plan;
    }
    apply_keys(keys(), limits_, plan);
    const Plan formula = make_plan("one", {profile_, cluster_, keys().workers, {}, {}});
    plan.data_parallel_minibatch_s = formula.data_parallel_minibatch_s;
    plan.one_worker_minibatch_s = formula.one_worker_minibatch_s;
    plan.minibatch_s = pipedream_minibatch_s(plan, profile_, cluster_);
    return plan;
  }

  // Returns the layers and ranks of each stage. They are planned for the ranks of one part, which
  // then stand for all.
  Plan make_stages() {
    if (limits_.stages) {
      return given_stages();
    }
    const int parts = num_parts();
    const PlannerTraits traits = planner_traits(keys().plan);
    Plan one_stage;
    one_stage.stages = {{layer_names(profile_), {0}}};
    const Profile part = profile_of_part(profile_, on_groups(one_stage), cluster_);
    Cluster places = cluster_of_replicas(cluster_, parts);
    if (limits_.must_fit && traits.yields_to_memory && !chooses_run()) {
      places = without_memory_limit(std::move(places));  // fit_to_memory() decides
    }
    PlanRequest request = plan_request(part, places, keys(), limits_);
    request.workers /= parts;
    if (request.run.all_reduce_s) {
      request.run.all_reduce_s = [of_ranks = request.run.all_reduce_s, parts](
                                     std::vector<int> ranks, double bytes) {
        for (int& rank : ranks) {
          rank *= parts;
        }
        return of_ranks(ranks, bytes);
      };
    }
    PlanRequest whole = whole_request();
    Plan plan = chooses_run() ? choose_run(request) : choose_stages(request);
    if (limits_.mixes_samples && request.replicas.empty() && !has_equal_replicas(plan)) {
      plan = with_equal_replicas(request);
    }
    apply_keys(keys(), limits_, plan);
    if (parts == 1) {
      return plan;
    }
    plan = on_groups(plan);
    whole.groups = &plan;
    const bool has_layer_splits = traits.splits_layers && deals() && keys().split == "tensor";
    return has_layer_splits ? find_planner(keys().plan).make(whole) : plan;
  }

  // Returns stages whose replicas can share the statistics of batch norm. They come from the
  // default planner, because not every other accepts a number of replicas.
  Plan with_equal_replicas(PlanRequest request) {
    const int ranks = std::max(1, request.workers / request.stages.value_or(1));
    request.replicas = {
        static_cast<int>(std::clamp<int64_t>(profile_.samples_per_microbatch / 2, 1, ranks))};
    const std::string planner = ParallelConfig().plan;
    if (keys().plan != planner) {
      add_important_note(fmt::format(
          "planner {} replaces {}, whose unequal replicas cannot share batch norm's statistics",
          planner, keys().plan));
    }
    return make_run_plan(planner, request);
  }

  // Whether the schedule takes any stages and replicas, instead of placing them itself.
  bool deals() const { return find_schedule(keys().schedule).builtin->deals; }

  // Asks a planner that chooses only the stages.
  Plan choose_stages(PlanRequest& request) const {
    const PlannerTraits traits = planner_traits(keys().plan);
    if (!deals() && !traits.places_branches) {
      ParallelConfig of_part = keys();
      of_part.workers = request.workers;
      request.stages.reset();
      request.replicas.clear();
      return make_placed_plan(keys().plan, request, keys().schedule, schedule_config(of_part));
    }
    if (traits.in_runs != nullptr || (traits.simulates && !traits.chooses_split)) {
      request.refuses = [this](const Plan& plan) { return why_not(on_groups(plan)); };
    }
    return make_run_plan(keys().plan, request);
  }

  // Asks a planner that also chooses the open ones of schedule, microbatches, recompute and shard.
  Plan choose_run(PlanRequest& request) {
    request.refuses = [this](const Plan& part) { return why_not(on_groups(part)); };
    if (limits_.on_detail) {
      request.ranked = [this](const RankedPlan& ranked) {
        const Plan& plan = ranked.plan;
        limits_.on_detail(
            fmt::format("{} per step: {}, {} with {}, rule {}, recompute {}, shard {}; {}",
                        format_seconds(ranked.step_s), describe(plan), plan.schedule,
                        counted(plan.microbatches, "microbatch"), plan.rule,
                        to_string(plan.recompute), to_string(plan.shard), ranked.reason));
      };
    }
    Plan plan = make_plan(keys().plan, request);
    chosen_.notes.insert(chosen_.notes.end(), plan.notes.begin(), plan.notes.end());
    adopt_choices(plan, limits_, chosen_.keys);
    return plan;
  }

  void fit_to_memory() {
    if (!limits_.must_fit) {
      return;
    }
    PlanRequest request = whole_request();
    request.refuses = limits_.refuses;
    const PlannerTraits planner = planner_traits(keys().plan);
    if (is_open("microbatches")) {
      request.microbatches.reset();
    }
    if (is_open("recompute")) {
      request.recompute.reset();
    }
    if (is_open("shard")) {
      request.shard.reset();
    }
    const bool moves_layers = planner.yields_to_memory && !schedule_has_planner(keys().schedule);
    if (Plan plan = fit_memory(chosen_.plan, request, moves_layers); plan != chosen_.plan) {
      for (const std::string& note : plan.notes) {
        add_important_note(note);
      }
      adopt(std::move(plan));
    }
  }

  Profile profile_;
  const Cluster& cluster_;
  const PlanLimits limits_;
  ChosenPlan chosen_;
};

// Whether only one stage would work at a time, although the batch allows two microbatches.
bool is_needlessly_serial(const Plan& plan, const Profile& profile, const ParallelConfig& keys,
                          const PlanLimits& limits) {
  return plan.num_stages() > 1 && plan.microbatches == 1 && !keys.chunks &&
         std::ranges::count(limits.open_keys, "microbatches") > 0 &&
         profile.samples_per_microbatch >= 2 * static_cast<int64_t>(plan.max_replicas());
}

}  // namespace

ChosenPlan plan_run(const Profile& profile, const Cluster& cluster, const ParallelConfig& keys,
                    const PlanLimits& limits) {
  PlanLimits other = limits;
  try {
    ChosenPlan chosen = RunPlanner(profile, cluster, keys, limits).run();
    if (!limits.fills_pipelines || !is_needlessly_serial(chosen.plan, profile, keys, limits)) {
      return chosen;
    }
  } catch (const Error& error) {
    if (!limits.is_optimizer_assumed || !is_memory_shortage(error)) {
      throw;
    }
    other.is_optimizer_assumed = false;
    other.run.optimizer_buffers = 0;
    other.run.overhead.clear();
    return plan_run(profile, cluster, keys, other);
  }
  ParallelConfig with_two = keys;
  with_two.microbatches = 2;
  std::erase(other.open_keys, "microbatches");
  return plan_run(profile, cluster, with_two, other);
}

std::optional<double> step_on_one_device_s(const Profile& profile, const Cluster& cluster,
                                           const ParallelConfig& keys, const PlanLimits& limits) {
  return internal::single_device_step_s(placed_request(profile, cluster, keys, limits), limits);
}

Profile with_frozen_share(Profile profile, double share) {
  const auto scale = [share](int64_t& bytes) {
    bytes = static_cast<int64_t>(share * static_cast<double>(bytes));
  };
  for (LayerProfile& layer : profile.layers) {
    scale(layer.frozen_bytes);
    for (SharedFrozenBytes& shared : layer.shared_frozen) {
      scale(shared.bytes);
    }
  }
  return profile;
}

}  // namespace millrace
