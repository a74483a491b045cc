#include "millrace/tools/verify/internal/compare_steps.h"

#include <fmt/format.h>

#include <algorithm>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>

#include "millrace/planning/schedule/registry.h"
#include "millrace/tools/verify/hooks.h"
#include "millrace/tools/verify/internal/float32_check.h"
#include "millrace/tools/verify/internal/oracle_parts.h"
#include "millrace/tools/verify/internal/run_updates.h"
#include "millrace/tools/verify/replay_oracle.h"

namespace millrace::internal {
namespace {

struct StepReference {
  std::string text;
  // Called for every step in order, with the run's updates in it. The facts have the plan's stages.
  std::function<StepFacts(int64_t step, const std::vector<RunUpdate>& updates)> step;
};

LrOfStep rates_of(const VerifiedRun& run) {
  return [&run](int64_t step) { return run.lr(step); };
}

StepReference split_by_stage(const VerifiedRun& run, const WholeModelReference& reference) {
  const Model& model = run.job.model();
  // By name: a stage's layers need not be consecutive, and it may hold copies of tied weights.
  const Stage whole(model, 0, static_cast<int>(model.layers.size()));
  std::map<std::string, std::size_t> places;
  for (const ParameterSlot& slot : whole.slots()) {
    places.emplace(slot.name, places.size());
  }
  return {reference.text, [&run, whole_step = reference.step, places](
                              int64_t step, const std::vector<RunUpdate>& updates) {
            Tensors before(places.size());
            for (const RunUpdate& update : updates) {
              for (const ParameterSlot& slot : run.stage(update.stage).slots()) {
                if (!slot.is_copy) {
                  before[places.at(slot.name)] = parameter_view(update.call.before, slot);
                }
              }
            }
            const StepFacts all = whole_step(step, before);
            StepFacts facts;
            facts.loss_sum = all.loss_sum;
            for (int s = 0; s < run.job.plan.num_stages(); ++s) {
              StageFacts& own = facts.stages[s];
              for (const ParameterSlot& slot : run.stage(s).slots()) {
                own.gradients.push_back(all.stages.at(0).gradients[places.at(slot.name)]);
                own.weights.push_back(all.stages.at(0).weights[places.at(slot.name)]);
              }
            }
            return facts;
          }};
}

WholeModelReference whole_batch_reference(const VerifiedRun& run) {
  const auto oracle = std::make_shared<WholeBatchOracle>(
      run.job.model(), run.job.config.train,
      run.shares_batch_statistics() ? 1 : run.schedule.num_microbatches, rates_of(run));
  return {"one process, whole batches, started from equal weights each step",
          [&run, oracle](int64_t step, const Tensors& weights) {
            return oracle->step(weights, run.data(), run.indices(step), run.step_size(step),
                                run.first_step + step);
          }};
}

StepReference microbatch_reference(const VerifiedRun& run) {
  std::vector<Tensors> buffers;
  for (int s = 0; s < run.job.plan.num_stages(); ++s) {
    buffers.push_back(run.stage(s).new_buffers());
  }
  return {"one process, the run's microbatches, started from equal weights each step",
          [&run, buffers](int64_t step, const std::vector<RunUpdate>& updates) {
            return flush_step_by_stages(run, step, updates, buffers);
          }};
}

// In float32 an oracle without a flush continues from the run's weights instead of its own.
template <typename Oracle>
void follow_run(const VerifiedRun& run, const std::vector<RunUpdate>& updates, Oracle& oracle) {
  if (!run.is_float64()) {
    for (const RunUpdate& update : updates) {
      oracle.set_newest(update.stage, update.after);
    }
  }
}

std::string delayed_sgd_text(bool vertical_sync, int delay_factor) {
  if (delay_factor > 1) {
    return fmt::format(
        "one thread, delayed SGD: stage s of S runs minibatch b on version max(0, b-{}(S-1-s))",
        delay_factor);
  }
  return vertical_sync
             ? "one thread, delayed SGD: all stages run a minibatch on the version that stage 0 "
               "has when it enters"
             : "one thread, delayed SGD: stage s runs its replica's k-th minibatch on the "
               "weights after max(0, k-w) backwards, w = ceil(ranks from s on / replicas of s) "
               "- 1";
}

// The closed form where there is one, else a replay of the schedule's order.
StepReference delayed_reference(const VerifiedRun& run) {
  const Schedule& schedule = run.schedule;
  const RunConfig& config = run.job.config;
  const bool vertical_sync = schedule.policy == "vertical_sync";
  const ScheduleBuiltin* builtin = registered_schedule(run.shard_plan.schedule);
  const int delay_factor =
      builtin != nullptr && run.shard_plan.max_replicas() == 1 ? builtin->delay_factor : 0;
  const bool has_ties = std::ranges::any_of(run.layers, [&run](const std::vector<int>& layers) {
    return !tie_across(run.job.model(), layers).empty();
  });
  if (!has_ties && (schedule.name == "pipedream" || delay_factor > 0) &&
      (vertical_sync || schedule.policy == "stash")) {
    const auto oracle = std::make_shared<DelayedSgdOracle>(
        run.job.model(), run.shard_plan, vertical_sync, config.train, rates_of(run));
    return {delayed_sgd_text(vertical_sync, delay_factor),
            [&run, oracle](int64_t step, const std::vector<RunUpdate>& updates) {
              StepFacts facts = oracle->step(run.data(), run.indices(step), run.step_size(step),
                                             step + 1 == run.num_steps, run.first_step + step);
              follow_run(run, updates, *oracle);
              return facts;
            }};
  }
  const auto oracle = std::make_shared<ReplayOracle>(
      run.job.model(), run.shard_plan, schedule, run.num_steps, schedule.policy,
      config.parallel.policy_options, config.train, rates_of(run));
  return {fmt::format("one thread, minibatch by minibatch, on the weights that schedule {} and "
                      "policy {} give each forward and backward",
                      schedule.name, schedule.policy),
          [&run, oracle](int64_t step, const std::vector<RunUpdate>& updates) {
            StepFacts facts = oracle->step(run.data(), run.indices(step), run.step_size(step),
                                           run.first_step + step);
            follow_run(run, updates, *oracle);
            return facts;
          }};
}

StepReference reference_for(const VerifiedRun& run) {
  if (run.has_own_reference()) {
    return split_by_stage(run, run.hooks.reference(run));
  }
  if (!run.schedule.flush) {
    return delayed_reference(run);
  }
  return run.is_float64() ? split_by_stage(run, whole_batch_reference(run))
                          : microbatch_reference(run);
}

// Whether the run adds the same numbers in the same order as its reference. Tensor shards and GPUs
// do not, and neither does an all-reduce of more than two terms between processes.
bool is_bitwise(const VerifiedRun& run) {
  for (int s = 0; s < run.job.plan.num_stages(); ++s) {
    if (run.num_replicas(s) > 2 && run.ranks_per_process(s).size() > 1) {
      return false;
    }
  }
  return run.is_float64() && !run.schedule.flush && run.job.plan.split_parts == 1 &&
         run.job.config.train.device == "cpu";
}

void check_same_stages(const VerifiedRun& run, const std::vector<RunUpdate>& updates,
                       const StepFacts& facts) {
  for (const RunUpdate& update : updates) {
    MILLRACE_CHECK(facts.stages.contains(update.stage),
                   "a stage updated where the reference does not");
  }
  const auto expected = std::ranges::count_if(
      facts.stages, [&](const auto& entry) { return !run.stage(entry.first).slots().empty(); });
  MILLRACE_CHECK(std::ssize(updates) == expected,
                 "a stage did not update where the reference does");
}

void compare_float64(const VerifiedRun& run, const RunUpdate& update, const StageFacts& facts,
                     Comparison& compare) {
  const Stage& stage = run.stage(update.stage);
  const at::Tensor gradient = flat_of(stage, facts.gradients);
  if (run.has_own_reference()) {
    compare.by_layer(update.call.step, update.stage, stage.slots(), "gradient of ", "",
                     update.call.mean_gradient, gradient, gradient);
  } else {
    compare.flat(update.call.step, update.stage, stage.slots(), "gradient of ", "",
                 update.call.mean_gradient, gradient);
  }
  compare.flat(update.call.step, update.stage, stage.slots(), "", " after the update", update.after,
               flat_of(stage, facts.weights));
}

}  // namespace

void compare_steps(const VerifiedRun& run, const RecordedRun& recorded,
                   const std::vector<LossSums>& losses, VerifyResult& result) {
  const StepReference reference = reference_for(run);
  result.oracle = reference.text;
  result.tolerance = is_bitwise(run) ? 0 : run.tolerance();
  Comparison compare(result, result.tolerance);
  Comparison bitwise(result, 0.0);
  const std::vector<std::vector<RunUpdate>> steps = collect_updates(run, recorded, bitwise);
  std::optional<Float32Check> float32;
  if (!run.is_float64()) {
    float32.emplace(run, compare);
  }
  for (int64_t step = 0; step < run.num_steps; ++step) {
    const std::vector<RunUpdate>& updates = steps[static_cast<std::size_t>(step)];
    const StepFacts facts = reference.step(step, updates);
    check_same_stages(run, updates, facts);
    compare.note(
        step, run.job.plan.num_stages() - 1, run.job.model().layers.back()->name(), "loss",
        relative_difference(losses.at(static_cast<std::size_t>(step)).loss, facts.loss_sum));
    if (float32) {
      float32->step(step, updates, facts);
      continue;
    }
    for (const RunUpdate& update : updates) {
      compare_float64(run, update, facts.stages.at(update.stage), compare);
    }
  }
}

}  // namespace millrace::internal
