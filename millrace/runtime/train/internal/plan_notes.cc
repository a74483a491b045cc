#include "millrace/runtime/train/internal/plan_notes.h"

#include <fmt/format.h>

#include <set>
#include <string>
#include <vector>

#include "millrace/base/text.h"
#include "millrace/model/layer_splits.h"
#include "millrace/model/split.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/planner/placement/tied_ends.h"
#include "millrace/planning/schedule/placed_schedules.h"
#include "millrace/runtime/train/internal/session_checks.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace::internal {
namespace {

void note_whole_sequences(ResolvedRun& job) {
  const Model& model = job.model();
  std::vector<int> whole;
  for (int l = 0; job.config.parallel.split == "sequence" && l < std::ssize(model.layers); ++l) {
    if (job.plan.split_parts > 1 && !why_sequence_stays_whole(model, l).empty()) {
      whole.push_back(l);
    }
  }
  if (!whole.empty()) {
    job.add_important_note(
        fmt::format("every worker computes all tokens in {} of {} layers; for \"{}\", {}",
                    whole.size(), model.layers.size(), model.layers[whole.front()]->name(),
                    why_sequence_stays_whole(model, whole.front())));
  }
}

std::string split_note(const ResolvedRun& job) {
  if (is_context_parallel(job.plan.layer_splits, job.plan.split_parts)) {
    return fmt::format("context parallelism divides each sequence among {} ranks",
                       job.plan.split_parts);
  }
  if (!job.plan.layer_splits.empty()) {
    return fmt::format("groups of {} ranks split {}; the other layers are replicated",
                       job.plan.split_parts, describe_splits(job.plan.layer_splits));
  }
  const std::set<std::string> split = split_layers(job.model(), job.plan.split_parts);
  const std::vector<std::string> whole = replicated_matrices(job.model(), job.plan.split_parts);
  return fmt::format(
      "tensor parallelism of degree {} splits {}; the other layers are replicated{}{}",
      job.plan.split_parts, join(std::vector<std::string>(split.begin(), split.end()), ", "),
      whole.empty() ? "" : ", and these weights stay whole: ", join(whole, ", "));
}

}  // namespace

void note_splits(ResolvedRun& job) {
  if (job.plan.split_parts > 1 && !job.plan.has_mixed_degrees()) {
    job.notes.push_back(split_note(job));
  }
  note_whole_sequences(job);
}

void note_ties(ResolvedRun& job, const World* world, const Profile& minibatch,
               const PlanLimits& limits) {
  constexpr double kNotableShare = 0.1;  // of a step
  const Plan& plan = job.plan;
  const std::string tie = layout_of(job.model(), world, &plan).tie_across_stages;
  if (tie.empty()) {
    return;
  }
  const double transfer_s =
      tied_transfer_s(plan, plan_request(minibatch, job.cluster, job.config.parallel, limits));
  if (transfer_s > kNotableShare * job.predicted.step_s) {
    job.add_important_note(fmt::format(
        "{}; its gradient takes {} per step between the processes, unless you freeze it{}", tie,
        format_seconds(transfer_s),
        job.config.parallel.stages && may_move_tied_ends(plan, job.config.parallel, limits)
            ? "; without `stages`, one process may keep both layers"
            : ""));
  } else if (plan.schedule == kPlacedOneFOneB && transfer_s == 0) {
    job.add_important_note(tie + "; one process keeps both, so that its gradient crosses no link");
  } else {
    job.notes.push_back(tie + "; their stages add up its gradient in every step");
  }
}

void note_memory(ResolvedRun& job) {
  if (const auto shortage = memory_shortage(job.plan.memory, job.cluster)) {
    const FullBatchPlanner* full_batch = find_full_batch_planner(job.config);
    job.add_important_note(fmt::format("memory may run out: {}; {}", *shortage,
                                       full_batch != nullptr
                                           ? full_batch->memory_remedy
                                           : "set more microbatches, recompute or shard"));
  }
}

void note_idle_workers(ResolvedRun& job) {
  if (job.plan.num_used_ranks() < job.config.parallel.workers) {
    job.add_important_note(fmt::format("the plan leaves {} of {} workers idle",
                                       job.config.parallel.workers - job.plan.num_used_ranks(),
                                       job.config.parallel.workers));
  }
}

}  // namespace millrace::internal
