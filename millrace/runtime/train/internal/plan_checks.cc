#include "millrace/runtime/train/internal/plan_checks.h"

#include <fmt/format.h>

#include <algorithm>
#include <string>
#include <vector>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/core/lr_schedule.h"
#include "millrace/core/optimizer_keys.h"
#include "millrace/model/layer_splits.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/model/split.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/stage/batch_norm_group.h"
#include "millrace/runtime/train/internal/plan_limits.h"
#include "millrace/runtime/train/internal/session_checks.h"

namespace millrace::internal {
namespace {

// Describes a weight that the first and the last layer with weights share, so that every useful
// pipeline separates them; empty if there is none.
std::string tie_of_both_ends(const Model& model) {
  std::vector<int> weighted;
  for (std::size_t l = 0; l < model.layers.size(); ++l) {
    if (!model.layers[l]->parameters().empty() || !model.layers[l]->borrowed().empty()) {
      weighted.push_back(static_cast<int>(l));
    }
  }
  if (weighted.empty()) {
    return "";
  }
  const std::string& first = model.layers[static_cast<std::size_t>(weighted.front())]->name();
  const std::vector<BorrowedParameter> borrowed =
      model.layers[static_cast<std::size_t>(weighted.back())]->borrowed();
  const bool tied = std::ranges::find(borrowed, first, &BorrowedParameter::layer) != borrowed.end();
  return tied ? tie_across(model, {weighted.back()}) : "";
}

void check_data_sizes(const ResolvedRun& job) {
  // An epoch's order is held in memory.
  constexpr int64_t kMostSamples = 1'000'000'000;
  if (job.data().train->size() > kMostSamples) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("{} training samples; at most {} are supported",
                            job.data().train->size(), kMostSamples))
        .at_key("data");
  }
  if (const auto& test = job.data().test; test != nullptr && test->size() > kMostSamples) {
    throw Error(ErrorCode::kUnsupported, fmt::format("{} test samples; at most {} are supported",
                                                     test->size(), kMostSamples))
        .at_key("data");
  }
  total_steps(job.config.train,
              (job.data().train->size() - 1) / job.config.train.batch + 1);  // rejects an overflow
}

// Checks the layers and ranks of a plan file. Schedule, rule and microbatches come from the keys.
void adopt_plan_file(ResolvedRun& job, const PlanLimits& limits) {
  Plan& plan = job.plan;
  check_plan(plan, job.model().layer_names(), job.model().edges(), job.config.parallel.plan);
  check_mixed_degrees(job.model(), plan);
  if (plan.workers > job.config.parallel.workers) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("the plan is for {}, but [parallel] workers = {}",
                            counted(plan.workers, "worker"), job.config.parallel.workers))
        .in_file(job.config.parallel.plan);
  }
  plan.workers = job.config.parallel.workers;
  plan.streamed_layers.clear();
  apply_keys(job.config.parallel, limits, plan);
}

// Keeps the planner from layouts that the model cannot have, where the configuration leaves it the
// choice, and rejects them before profiling where it does not.
void restrict_layout(ResolvedRun& job, const World* world, const PlanLimits& limits) {
  ParallelConfig& config = job.config.parallel;
  if (config.plan_is_file()) {
    check_constraints(features_of(job, world, job.plan));
    return;
  }
  RunLayout layout = layout_of(job.model(), world);
  const bool one_stage = planner_traits(config.plan).single_stage;
  if (!layout.whole_batch.empty() && config.replicas.empty() && config.workers > 1 && !one_stage) {
    config.replicas = {1};
    job.add_important_note("no stage gets replicas, because the batch cannot be divided: " +
                           layout.whole_batch);
  }
  if (needs_whole_statistics(job) && !can_share_statistics(job.model()) &&
      config.replicas.empty() && config.workers > 1 && !one_stage) {
    config.replicas = {1};
    job.add_important_note("no stage gets replicas, because a layer mixes the samples of a batch");
  }
  for (const int replicas : config.replicas) {
    layout.replicas = std::max(layout.replicas, replicas);
  }
  layout.stages = config.stages.value_or(std::max(1, static_cast<int>(config.replicas.size())));
  const std::string tie = tie_of_both_ends(job.model());
  if (!tie.empty() && layout.stages > 1) {
    layout.tie_across_stages = tie;
  }
  // A planner that searches would only report that it found no plan.
  const auto is_open = [&limits](const char* key) {
    return std::ranges::count(limits.open_keys, key) > 0;
  };
  const bool decided = planner_chooses_run(config, limits) && layout.replicas > 1 &&
                       !is_open("rule") && !is_open("schedule");
  if (decided || !layout.tie_across_stages.empty() || !layout.whole_batch.empty()) {
    check_constraints(run_features(job.config, layout));
  }
}

}  // namespace

void check_before_planning(ResolvedRun& job, const World* world, const PlanLimits& limits,
                           const TellNote& note) {
  const ParallelConfig& parallel = job.config.parallel;
  const bool chooses_run = planner_chooses_run(parallel, limits);
  const auto num_layers = static_cast<int>(job.model().layers.size());
  check_data_sizes(job);
  if (parallel.stages && *parallel.stages > num_layers) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("{} for the {} of {}; use at most {}", counted(*parallel.stages, "stage"),
                    counted(num_layers, "layer"), job.model().name, num_layers))
        .at_key("parallel.stages");
  }
  // Refuses what the schedule does not offer, before anything is measured.
  if (!parallel.plan_is_file() && !chooses_run) {
    const ScheduleConfig straight{.num_ranks = parallel.stages.value_or(1),
                                  .num_microbatches = parallel.microbatches};
    const bool deals = find_schedule(parallel.schedule).builtin->deals;
    make_schedule(parallel.schedule, deals ? straight : schedule_config(parallel_of_part(job)),
                  parallel.policy);
  }
  if (!chooses_run) {
    note_batch_norm(job, note);  // else once it has chosen
  }
  if (parallel.plan_is_file()) {
    job.plan = plan_from(read_document(parallel.plan));
    adopt_plan_file(job, limits);
  }
  if (const std::optional<Error> conflict = conflict_at(job, world, num_parts(job))) {
    throw Error(*conflict);
  }
  check_split(job);
  if (parallel.plan_is_file() && parallel.split == "sequence" && job.plan.layer_splits.empty()) {
    job.plan.layer_splits = sequence_splits(job.model(), job.plan.split_parts);
  }
  restrict_layout(job, world, limits);
  check_groups(job.config.train, parameter_names(job.model()));
  check_matrices(job.config.train, job.model());
}

}  // namespace millrace::internal
