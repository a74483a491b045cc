#include "millrace/runtime/train/replan.h"

#include <algorithm>
#include <exception>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "millrace/comm/world_collectives.h"
#include "millrace/planning/planner/corrections.h"
#include "millrace/planning/planner/move_time.h"
#include "millrace/planning/planner/planner.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/internal/planning.h"
#include "millrace/runtime/train/internal/prediction.h"
#include "millrace/runtime/train/internal/session_checks.h"
#include "millrace/runtime/train/session.h"
#include "millrace/runtime/train/state/copy_budget.h"

namespace millrace {
namespace {

// How many times as long something took as was predicted; 1 where one of the two is not known.
double times_as_long(double measured_s, double predicted_s) {
  return measured_s > 0 && predicted_s > 0 ? measured_s / predicted_s : 1;
}

void correct_layers(ResolvedRun& job, const Trace& measured) {
  std::map<std::vector<int>, StageTimes> predicted;
  for (const StageTimes& times : stage_times(job.predicted.trace)) {
    predicted[times.stages] = times;
  }
  std::map<std::string, LayerProfile*> layers;
  for (LayerProfile& layer : job.profile.layers) {
    layers[layer.name] = &layer;
  }
  for (const StageTimes& times : stage_times(measured)) {
    const StageTimes& expected = predicted[times.stages];
    const double compute = times_as_long(times.compute_s, expected.compute_s);
    const double update = times_as_long(times.update_s, expected.update_s);
    for (const int stage : times.stages) {
      for (const std::string& name : job.plan.stages.at(static_cast<std::size_t>(stage)).layers) {
        LayerProfile& layer = *layers.at(name);
        layer.forward_s *= compute;
        layer.input_gradient_s *= compute;
        layer.weight_gradient_s *= compute;
        layer.update_s *= update;
      }
    }
  }
}

void correct_devices(ResolvedRun& job, const Trace& measured) {
  std::vector<double> speeds;
  for (int device = 0; device < job.cluster.num_devices(); ++device) {
    speeds.push_back(job.cluster.speed_of(device));
  }
  const auto computing_s = [&speeds](const Trace& trace, int64_t steps) {
    std::vector<double> seconds(speeds.size());
    for (const RankTrace& rank : trace.ranks) {
      seconds.at(rank.rank) = rank.compute_s / static_cast<double>(steps);
    }
    return seconds;
  };
  const Trace& predicted = job.predicted.trace;
  job.cluster.relative_speed = speed_corrections(
      speeds, computing_s(predicted, predicted.num_steps), {computing_s(measured, 1)});
}

// Replicas of each stage, in whatever order: how many minibatches an update without a flush covers.
std::multiset<std::size_t> replicas_of(const Plan& plan) {
  std::multiset<std::size_t> replicas;
  for (const PlanStage& stage : plan.stages) {
    replicas.insert(stage.ranks.size());
  }
  return replicas;
}

double most_bytes(const Plan& plan) {
  double most = 0;
  for (const MemoryUse& rank : plan.memory) {
    most = std::max(most, static_cast<double>(rank.total()));
  }
  return most;
}

// Throws what a session of the job's plan would throw once it trains.
void check_runs(const ResolvedRun& job) {
  const Schedule schedule =
      make_schedule(job.plan.schedule, schedule_config(job.plan), job.config.parallel.policy);
  const int64_t steps = schedule.flush ? 1 : 2 * static_cast<int64_t>(job.plan.num_stages()) + 2;
  internal::check_backward_weights(
      job.model(), stage_layers(job.plan, job.model()),
      lower(schedule, job.plan, steps, stage_links(job.plan, job.model().edges()),
            needs_gradient_norm(job.config.train)));
}

// The plan that the planner makes now, whether or not it is better.
Replan ask_again(const ResolvedRun& before, const Trace& measured, World* world) {
  ResolvedRun job = before;
  if (planner_traits(job.config.parallel.plan).unequal_devices) {
    correct_devices(job, measured);
  } else {
    correct_layers(job, measured);
  }
  job.cluster = with_measured_links(job.cluster, job.simulated_as.node_of_rank, measured.transfers);
  Profile corrected = slowed(job.profile, 1 / job.slowdown);  // each plan has its own
  const auto ignore = [](const std::string& /*note*/) {};
  internal::Planning planning(
      job, world, [&corrected](int64_t /*samples*/) { return corrected; }, ignore, ignore);
  internal::predict(job);
  const double before_s = job.predicted.step_s;
  job.alternatives.clear();
  job.notes.clear();
  job.important_notes.clear();
  planning.plan();
  predict_state_copies(job);
  job.plan.kernels = before.plan.kernels;
  job.plan.backend_collectives = before.plan.backend_collectives;
  // The learning rate follows the replicas that the run began with.
  job.config.train.lr_replicas = before.config.train.lr_replicas;
  return {std::move(job), before_s};
}

bool may_follow(const ResolvedRun& before, const ResolvedRun& job) {
  const bool flush = has_flush(*find_schedule(job.plan.schedule).builtin);
  const double most = std::max(job.cluster.memory_bytes, most_bytes(before.plan));
  return job.plan.stages != before.plan.stages && most_bytes(job.plan) <= most &&
         (flush || replicas_of(job.plan) == replicas_of(before.plan));
}

// Returns the planner's answer or the previous run, whichever pays more, if any does.
std::optional<Replan> best_replan(const ResolvedRun& before, const Replan& answer,
                                  ReplanState& state) {
  const ResolvedRun& corrected = answer.run;
  const ResolvedRun* previous = state.previous ? &*state.previous : nullptr;
  std::vector<const ResolvedRun*> runs;
  std::vector<PlanChange> changes;
  for (const ResolvedRun* job : {&corrected, previous}) {
    if (job != nullptr && may_follow(before, *job)) {
      runs.push_back(job);
      changes.push_back({job->plan, job->predicted.step_s,
                         move_s(before.plan, job->plan, corrected.profile, corrected.cluster,
                                corrected.simulated_as)});
    }
  }
  const std::optional<std::size_t> best =
      state.policy.choose(before.plan, answer.before_s, changes, state.horizon_steps);
  return best ? std::optional(Replan{*runs[*best], answer.before_s}) : std::nullopt;
}

}  // namespace

std::optional<Replan> replan(const ResolvedRun& run, const Trace& measured, World* world,
                             ReplanState& state) {
  if (run.config.parallel.plan_is_file()) {
    return std::nullopt;
  }
  std::optional<Replan> answer;
  std::exception_ptr failure;
  try {
    state.policy.note_steps(run.plan, measured.step_s);
    answer = best_replan(run, ask_again(run, measured, world), state);
    if (answer) {
      check_runs(answer->run);
    }
  } catch (const Error&) {
    answer.reset();
    failure = std::current_exception();
  }
  if (!all_equal(world, answer ? to_json(to_value(answer->run.plan), -1) : std::string(),
                 kPatienceS)) {
    answer.reset();
  }
  if (failure) {
    std::rethrow_exception(failure);
  }
  if (answer) {
    state.previous = run;
  }
  return answer;
}

}  // namespace millrace
