#include "millrace/runtime/train/internal/prediction.h"

#include <fmt/format.h>

#include <string>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/sim/step_range.h"
#include "millrace/runtime/train/prepare/hooks.h"
#include "millrace/runtime/train/prepare/memory_limits.h"

namespace millrace::internal {
namespace {

// Returns the planner's free choice of stages, with the keys of this run.
Plan alternative_plan(const std::string& planner, const PlanRequest& request,
                      const ParallelConfig& keys, const PlanLimits& limits) {
  Plan plan = make_plan(planner, request);
  apply_keys(keys, limits, plan);
  plan.shard = Shard::kNothing;
  // Plain data parallelism divides each minibatch, whatever the schedule of this run does. A
  // schedule that places its own stages cannot run other plans.
  const bool is_data_parallel = plan.num_stages() == 1 && plan.stages.front().ranks.size() > 1;
  if (is_data_parallel || !find_schedule(keys.schedule).builtin->deals) {
    plan.schedule = "1f1b";
  }
  return plan;
}

Simulation simulate_alternative(const ResolvedRun& job, const Plan& plan, const Profile& microbatch,
                                PlanSimulation run) {
  run.policy.clear();  // the alternative may run under another schedule
  run.clips = false;
  const auto simulated = [&](const Profile& profile) {
    return simulate_plan(plan, profile, job.cluster, job.config.train.batch, run);
  };
  Simulation alone = simulated(microbatch);
  return job.cores.too_few()
             ? simulated(slowed(microbatch, sharing_slowdown(alone.trace, job.cores)))
             : std::move(alone);
}

}  // namespace

void predict(ResolvedRun& job) {
  job.predicted =
      simulate_plan(job.plan, job.profile, job.cluster, job.config.train.batch, job.simulated_as);
  job.plan.memory = memory_by_rank(job.predicted);
}

void predict_range(ResolvedRun& job) {
  // Emulated devices take exactly the profile's times.
  if (job.emulation && emulates_devices(*job.emulation)) {
    return;
  }
  const double slow_s = simulate_slow_step_s(job.plan, job.profile, job.cluster,
                                             job.config.train.batch, job.simulated_as);
  job.predicted.trace.slow_step_s = slow_s > job.predicted.step_s ? slow_s : 0;
}

void predict_on_shared_cores(ResolvedRun& job) {
  predict(job);
  if (!job.cores.too_few()) {
    return;
  }
  job.slowdown = sharing_slowdown(job.predicted.trace, job.cores);
  job.profile = slowed(std::move(job.profile), job.slowdown);
  predict(job);
  job.add_important_note(fmt::format(
      "{} workers share {} {}: computing is predicted to take {:.2f} times as long as with a core "
      "each",
      job.cores.ranks.size(), job.cores.num_cores, job.cores.num_cores == 1 ? "core" : "cores",
      job.slowdown));
}

void add_alternatives(ResolvedRun& job, const Profile& microbatch, const Profile& minibatch,
                      const PlanLimits& limits) {
  job.alternatives.insert(
      job.alternatives.begin(),
      Alternative{"this plan", describe(job.plan), job.predicted.step_s, job.plan.minibatch_s});
  if (find_planning_mode(job.config) != nullptr ||
      schedule_has_planner(job.config.parallel.schedule)) {
    return;  // the other planners do not apply
  }
  const Cluster cluster =
      must_fit_memory(job.config) ? without_memory_limit(job.cluster) : job.cluster;
  PlanRequest free = plan_request(minibatch, cluster, job.config.parallel, limits);
  free.stages.reset();
  free.replicas.clear();
  struct Choice {
    const char* name;
    const char* planner;
  };
  const Choice choices[] = {{"pipedream's formula", "pipedream"},
                            {kDataParallelAlternative, "data-parallel"},
                            {"one worker", "one"}};
  for (const Choice& choice : choices) {
    // Only a row of the table: what cannot be had, memory lacking for instance, stops no run.
    try {
      const Plan plan = alternative_plan(choice.planner, free, job.config.parallel, limits);
      const Simulation simulation = simulate_alternative(job, plan, microbatch, limits.run);
      const bool fits =
          !must_fit_memory(job.config) || !memory_shortage(memory_by_rank(simulation), job.cluster);
      job.alternatives.push_back({choice.name, fits ? describe(plan) : "does not fit in memory",
                                  fits ? simulation.step_s : 0, plan.minibatch_s});
    } catch (const Error& error) {
      if (error.code() != ErrorCode::kInvalidArgument && error.code() != ErrorCode::kUnsupported) {
        throw;
      }
      job.notes.push_back(fmt::format("{}: {}", choice.name, error.message()));
      job.alternatives.push_back({choice.name, "-", 0, 0});
    }
  }
  const double own_s = job.alternatives.front().predicted_s;
  const Alternative& data_parallel = job.alternatives[2];
  if (job.plan.num_stages() > 1 && data_parallel.predicted_s > 0 &&
      data_parallel.predicted_s < own_s) {
    job.notes.push_back(fmt::format(
        "plain data parallel is predicted to be faster here: {} per step against {}; to use it set "
        "plan = \"data-parallel\", schedule = \"1f1b\" and remove stages and replicas",
        format_seconds(data_parallel.predicted_s), format_seconds(own_s)));
  }
}

}  // namespace millrace::internal
