#include "millrace/runtime/train/internal/planning.h"

#include <algorithm>
#include <utility>

#include "millrace/planning/config/parse.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/train/internal/plan_checks.h"
#include "millrace/runtime/train/internal/plan_limits.h"
#include "millrace/runtime/train/internal/plan_notes.h"
#include "millrace/runtime/train/internal/prediction.h"
#include "millrace/runtime/train/prepare/bucket_choice.h"
#include "millrace/runtime/train/prepare/memory_limits.h"

namespace millrace::internal {
namespace {

// Returns into how many parts each microbatch is divided: 1 if replicas take whole minibatches.
int64_t batch_divisor(const Plan& plan) {
  return make_schedule(plan.schedule, schedule_config(plan)).num_microbatches / plan.microbatches;
}

LayerBlocks blocks_between_losses(const Model& model) {
  LayerBlocks blocks(1);
  for (const LayerPtr& layer : model.layers) {
    blocks.back().push_back(layer->name());
    if (layer->has_local_loss()) {
      blocks.emplace_back();
    }
  }
  return blocks;
}

}  // namespace

Planning::Planning(ResolvedRun& job, World* world, ProfileOf profile_of, TellNote note,
                   TellNote detail)
    : job_(job),
      world_(world),
      profile_of_(std::move(profile_of)),
      note_(std::move(note)),
      limits_(model_limits(job, world)) {
  limits_.on_detail = std::move(detail);
}

void Planning::keep(const Plan& plan) {
  keeps_plan_ = true;
  limits_.open_keys = keys_left_to_planning(job_);
  limits_.stages = job_.plan = plan;
  limits_.changes = StageChanges::kNone;
  adopt_choices(plan, limits_, job_.config.parallel);
}

void Planning::check() {
  if (keeps_plan_) {
    check_plan(job_.plan, job_.model().layer_names(), job_.model().edges());
    return;  // the rest was checked when the plan was made
  }
  limits_.open_keys = keys_left_to_planning(job_);
  check_before_planning(job_, world_, limits_, note_);
}

int64_t Planning::samples_per_part(int64_t replicas) const {
  const int64_t parts = parallel().microbatches * replicas;
  return std::max<int64_t>(1, (job_.config.train.batch + parts - 1) / parts);
}

// Returns the samples of a rank's microbatch under the most replicas that the plan may have.
int64_t Planning::first_profile_samples() const {
  const ParallelConfig& config = parallel();
  if (keeps_plan_ || config.plan_is_file()) {
    return samples_per_part(batch_divisor(job_.plan));
  }
  if (!find_schedule(config.schedule).builtin->deals) {
    const bool open = chooses_run() || !has_flush(*find_schedule(config.schedule).builtin);
    return samples_per_part(open ? 1 : schedule_config(parallel_of_part(job_)).copies);
  }
  if (config.plan == "one" || !has_flush(*find_schedule(config.schedule).builtin)) {
    return samples_per_part(1);  // without a flush, every replica takes whole minibatches
  }
  const int replicas =
      config.replicas.empty()
          ? std::max(1, config.workers / num_parts(job_) - config.stages.value_or(1) + 1)
          : std::ranges::max(config.replicas);
  // Where the planner may take fewer: batch norm and weigh_sizes() need two samples.
  const bool known = !config.replicas.empty() || planner_traits(config.plan).single_stage;
  return std::max(samples_per_part(replicas),
                  known && !chooses_run() ? 1 : std::min<int64_t>(2, samples_per_part(1)));
}

// Profiles fewer samples too if the planner chooses among microbatches and replicas, because half
// the samples take more than half the time.
void Planning::weigh_sizes() {
  const int64_t samples = microbatch_.samples_per_microbatch;
  const int64_t least = job_.model().mixes_samples() ? 2 : 1;  // batch norm may reject one sample
  if (!chooses_run() || samples <= least) {
    return;
  }
  // A converted model's profile is slow to take, and here small parts are no way to a faster step.
  if (job_.model().converted != nullptr &&
      (parallel().workers == 1 ||
       (parallel().stages == 1 && std::ranges::count(limits_.open_keys, "microbatches") == 0))) {
    return;
  }
  const Profile fewer = profile_of_(std::max(least, fewer_samples(samples)));
  if (fewer.samples_per_microbatch < samples) {  // a profile from a file is of one size
    note_fixed_shares(microbatch_, fewer);
  }
}

void Planning::choose_plan() {
  add_machine_limits(job_, world_, limits_);
  if (!keeps_plan_ && schedule_has_planner(parallel().schedule)) {
    limits_.stages = find_schedule(parallel().schedule)
                         .builtin->planner(job_.config, blocks_between_losses(job_.model()));
  } else if (!keeps_plan_ && parallel().plan_is_file()) {
    limits_.stages = job_.plan;
  }
  ChosenPlan chosen = plan_run(minibatch_, job_.cluster, parallel(), limits_);
  job_.plan = std::move(chosen.plan);
  job_.config.parallel = std::move(chosen.keys);
  job_.notes.insert(job_.notes.end(), chosen.notes.begin(), chosen.notes.end());
  job_.important_notes.insert(job_.important_notes.end(), chosen.important_notes.begin(),
                              chosen.important_notes.end());
  if (chooses_run() && !limits_.stages) {
    note_batch_norm(job_, note_);
  }
}

void Planning::plan() {
  if (const FullBatchPlanner* full_batch = find_full_batch_planner(job_.config)) {
    job_.simulated_as = simulation_of(job_, world_);
    full_batch->plan(job_, world_, profile_of_, keeps_plan_);
    job_.simulated_as.load = job_.load;
    job_.plan.threads = job_.threads;
    predict_on_shared_cores(job_);
    note_memory(job_);
    return;
  }
  microbatch_ = profile_of_(first_profile_samples());
  weigh_sizes();
  // A job that is planned again has a profile, and limits that include its resident weights.
  const double resident = job_.profile.layers.empty() ? resident_frozen_share(job_, world_) : 0;
  minibatch_ = with_frozen_share(with_samples(microbatch_, job_.config.train.batch), 1 - resident);
  choose_plan();
  job_.plan.threads = job_.threads;
  check_rule(job_, note_);
  job_.config.train.lr_replicas = job_.plan.max_replicas();
  const int64_t replicas = batch_divisor(job_.plan);
  job_.num_split_replicas = replicas;
  check_batch(job_.config.train.batch, parallel().microbatch_size, parallel().microbatches,
              replicas);
  job_.profile = job_.plan.num_used_ranks() == parallel().workers &&
                         microbatch_.samples_per_microbatch == samples_per_part(replicas)
                     ? microbatch_
                     : profile_of_(samples_per_part(replicas));
  job_.simulated_as = limits_.run;
  if (resident > 0) {
    add_resident_frozen_bytes(job_, resident);
  }
  predict_on_shared_cores(job_);
  plan_buckets(job_, world_, keeps_plan_ || parallel().plan_is_file());
  predict_range(job_);
  note_splits(job_);
  note_operations(job_);
  note_ties(job_, world_, minibatch_, limits_);
  note_memory(job_);
}

void Planning::add_alternatives() {
  internal::add_alternatives(job_, microbatch_, minibatch_, limits_);
  note_idle_workers(job_);
}

}  // namespace millrace::internal
