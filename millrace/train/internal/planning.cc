#include "millrace/train/internal/planning.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <set>
#include <utility>
#include <vector>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/collective/boundary_codec.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/config/parse.h"
#include "millrace/core/lr_schedule.h"
#include "millrace/core/optimizer_keys.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/device.h"
#include "millrace/model/frozen_tensors.h"
#include "millrace/model/layer_splits.h"
#include "millrace/model/split.h"
#include "millrace/optim/optimizer.h"
#include "millrace/planner/flexflow/flexflow.h"
#include "millrace/planner/memory/fit.h"
#include "millrace/planner/placed.h"
#include "millrace/schedule/placed_schedules.h"
#include "millrace/schedule/registry.h"
#include "millrace/schedule/split.h"
#include "millrace/sim/split.h"
#include "millrace/sim/step_range.h"
#include "millrace/train/internal/session_checks.h"
#include "millrace/train/prepare/bucket_choice.h"
#include "millrace/train/prepare/memory_limits.h"
#include "millrace/train/prepare/tied_ends.h"

namespace millrace::internal {
namespace {

// Empty where all ranks are of one process.
AllReduceSeconds all_reduce_s(const std::shared_ptr<const Reductions>& reductions) {
  if (reductions == nullptr) {
    return {};
  }
  return [reductions](const std::vector<int>& ranks, double bytes) {
    return reductions->seconds(ranks, bytes);
  };
}

bool has_measured_limit(const RunConfig& config) {
  return must_fit_memory(config) && !config.parallel.memory_bytes &&
         config.parallel.cluster == "auto";
}

// The share of the frozen weights that is already in the memory of the devices that compute, so
// that a measured limit excludes it. Collective.
double resident_frozen_share(const ResolvedRun& job, World* world) {
  constexpr double kExchangeS = 24 * 3600;  // heartbeats end the wait for a lost process
  if (!has_measured_limit(job.config) || job.model().converted == nullptr) {
    return 0;
  }
  const bool spans = world != nullptr && world->spans_processes();
  std::vector<at::Device> devices;
  for (int rank = 0; rank < job.config.parallel.workers; ++rank) {
    if (!spans || std::ranges::count(world->local_ranks(), rank) > 0) {
      devices.push_back(
          compute_device(job.config.train.device, spans ? world->device_place(rank) : rank));
    }
  }
  const auto all_compute_on = [&devices](at::Device device) {
    return std::ranges::count(devices, device) == std::ssize(devices);
  };
  int64_t resident = all_compute_on(at::kCPU) ? anonymous_frozen_bytes(job.model()) : 0;
  int64_t total = 0;
  for (const auto& [name, tensor] : job.model().converted->tensors_of_kind(TensorKind::kConstant)) {
    const int64_t bytes = tensor.numel() * tensor.element_size();
    total += bytes;
    resident += !tensor.is_cpu() && all_compute_on(tensor.device()) ? bytes : 0;
  }
  const double share =
      static_cast<double>(resident) / static_cast<double>(std::max<int64_t>(1, total));
  return all_reduce_min(spans ? world : nullptr, share, kExchangeS);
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

// Raises each rank's limit by the resident frozen weights that the job's prediction counts.
void add_resident_frozen_bytes(ResolvedRun& job, double share) {
  std::vector<double> limits(static_cast<std::size_t>(job.cluster.num_devices()));
  for (int rank = 0; rank < std::ssize(limits); ++rank) {
    const auto frozen = static_cast<double>(predicted_frozen_bytes(job, rank));
    limits[static_cast<std::size_t>(rank)] =
        job.cluster.memory_of(rank) + std::ceil(share * frozen);
  }
  job.cluster.set_memory(std::move(limits));
}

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

// Into how many parts each microbatch is divided: 1 if replicas take whole minibatches.
int64_t batch_divisor(const Plan& plan) {
  return make_schedule(plan.schedule, schedule_config(plan)).num_microbatches / plan.microbatches;
}

// Why a planner may not choose the plan's rule: it only chooses what `verify` can check.
std::optional<std::string> why_rule_is_unverifiable(const Plan& plan, const std::string& codec) {
  const bool flush = has_flush(*find_schedule(plan.schedule).builtin);
  const bool bounded_error = codec == "none" || plan.rule == "gradient-flow";
  if (plan.rule == "bsp" || (flush && plan.split_parts == 1 && bounded_error)) {
    return std::nullopt;
  }
  return "verify has no reference for this rule in this run";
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
      detail_(std::move(detail)) {}

bool Planning::deals() const { return find_schedule(parallel().schedule).builtin->deals; }

bool Planning::schedule_plans() const { return schedule_has_planner(parallel().schedule); }

bool Planning::is_open(const char* key) const { return std::ranges::count(open_, key) > 0; }

// Among the keys that are set, before there is a plan.
std::optional<Error> Planning::conflict_at(int tensor_parallel) const {
  RunLayout layout = layout_of(job_.model(), world_);
  layout.tensor_parallel = tensor_parallel;
  return find_conflict(run_features(job_.config, layout));
}

Features Planning::features_of(const Plan& plan) const {
  return run_features(job_.config, layout_of(job_.model(), world_, &plan), plan);
}

void Planning::keep(const Plan& plan) {
  keeps_plan_ = true;
  open_ = open_keys(parallel());
  job_.plan = plan;
  adopt_choices();
}

// What was chosen holds from now on: for the run's own config.toml, and when it plans again.
void Planning::adopt_choices() {
  const Plan& plan = job_.plan;
  ParallelConfig& config = job_.config.parallel;
  // This variant of 1f1b belongs to one placement, which the next plan may not have.
  if (plan.schedule != kPlacedOneFOneB || config.schedule != "1f1b") {
    config.schedule = plan.schedule;
  }
  config.rule = plan.rule;
  config.microbatches = plan.microbatches;
  config.recompute = plan.recompute;
  config.shard = plan.shard;
  config.free.clear();
  if (is_open("split") && plan.has_mixed_degrees()) {
    config.free.emplace_back("split");  // no key states a degree per stage
  } else if (is_open("split") && plan.split_parts > 1 && config.split != "sequence") {
    config.split = "tensor";
    config.split_parts = plan.split_parts;
  }
}

void Planning::check() {
  if (keeps_plan_) {
    check_plan(job_.plan, job_.model().layer_names(), job_.model().edges());
    return;  // the rest was checked when the plan was made
  }
  open_ = open_keys(parallel());
  const auto num_layers = static_cast<int>(job_.model().layers.size());
  // An epoch's order is held in memory.
  constexpr int64_t kMostSamples = 1'000'000'000;
  if (job_.data().train->size() > kMostSamples) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("{} training samples; at most {} are supported",
                            job_.data().train->size(), kMostSamples))
        .at_key("data");
  }
  if (const auto& test = job_.data().test; test != nullptr && test->size() > kMostSamples) {
    throw Error(ErrorCode::kUnsupported, fmt::format("{} test samples; at most {} are supported",
                                                     test->size(), kMostSamples))
        .at_key("data");
  }
  total_steps(train(), (job_.data().train->size() - 1) / train().batch + 1);  // rejects an overflow
  if (parallel().stages && *parallel().stages > num_layers) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("{} for the {} of {}; use at most {}", counted(*parallel().stages, "stage"),
                    counted(num_layers, "layer"), job_.model().name, num_layers))
        .at_key("parallel.stages");
  }
  // Refuses what the schedule does not offer, before anything is measured.
  if (!parallel().plan_is_file() && !chooses_run()) {
    const ScheduleConfig straight{.num_ranks = parallel().stages.value_or(1),
                                  .num_microbatches = parallel().microbatches};
    make_schedule(parallel().schedule, deals() ? straight : schedule_config(parallel_of_part(job_)),
                  parallel().policy);
  }
  if (!chooses_run()) {
    note_batch_norm(job_, note_);  // else once it has chosen
  }
  if (parallel().plan_is_file()) {
    job_.plan = plan_from(read_document(parallel().plan));
    adopt_plan_file();
  }
  if (const std::optional<Error> conflict = conflict_at(num_parts(job_))) {
    throw Error(*conflict);
  }
  check_split(job_);
  if (parallel().plan_is_file() && parallel().split == "sequence" &&
      job_.plan.layer_splits.empty()) {
    job_.plan.layer_splits = sequence_splits(job_.model(), job_.plan.split_parts);
  }
  restrict_layout();
  check_groups(train(), parameter_names(job_.model()));
  check_matrices(train(), job_.model());
}

// A plan file says layers and ranks; schedule, rule and microbatches are run.toml's.
void Planning::adopt_plan_file() {
  Plan& plan = job_.plan;
  check_plan(plan, job_.model().layer_names(), job_.model().edges(), parallel().plan);
  check_mixed_degrees(job_.model(), plan);
  if (plan.workers > parallel().workers) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("the plan is for {}, but [parallel] workers = {}",
                            counted(plan.workers, "worker"), parallel().workers))
        .in_file(parallel().plan);
  }
  plan.workers = parallel().workers;
  apply_config(plan);
}

// Keeps the planner from layouts that the model cannot have, where the configuration leaves it the
// choice, and rejects them before profiling where it does not.
void Planning::restrict_layout() {
  ParallelConfig& config = job_.config.parallel;
  if (config.plan_is_file()) {
    check_constraints(features_of(job_.plan));
    return;
  }
  RunLayout layout = layout_of(job_.model(), world_);
  const bool one_stage = planner_traits(config.plan).single_stage;
  if (!layout.whole_batch.empty() && config.replicas.empty() && config.workers > 1 && !one_stage) {
    config.replicas = {1};
    job_.add_important_note("no stage gets replicas, because the batch cannot be divided: " +
                            layout.whole_batch);
  }
  for (const int replicas : config.replicas) {
    layout.replicas = std::max(layout.replicas, replicas);
  }
  layout.stages = config.stages.value_or(std::max(1, static_cast<int>(config.replicas.size())));
  const std::string tie = tie_of_both_ends(job_.model());
  if (!tie.empty() && layout.stages > 1) {
    layout.tie_across_stages = tie;
  }
  // A planner that searches would only report that it found no plan.
  const bool decided =
      chooses_run() && layout.replicas > 1 && !is_open("rule") && !is_open("schedule");
  if (decided || !layout.tie_across_stages.empty() || !layout.whole_batch.empty()) {
    check_constraints(run_features(job_.config, layout));
  }
}

void Planning::apply_config(Plan& plan) const {
  plan.schedule = parallel().schedule;
  plan.rule = parallel().rule;
  plan.rule_options = rule_options(job_.config);
  plan.microbatches = parallel().microbatches;
  plan.update = parallel().update;
  plan.recompute = parallel().recompute;
  plan.shard = parallel().shard;
  plan.graph = job_.config.graph.plan_for(parallel().graph);
}

int64_t Planning::samples_per_part(int64_t replicas) const {
  const int64_t parts = parallel().microbatches * replicas;
  return std::max<int64_t>(1, (train().batch + parts - 1) / parts);
}

// The microbatch of a rank under the most replicas that the plan may have.
int64_t Planning::first_profile_samples() const {
  const ParallelConfig& config = parallel();
  if (keeps_plan_ || config.plan_is_file()) {
    return samples_per_part(batch_divisor(job_.plan));
  }
  if (!deals()) {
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

// For planners, which weigh minibatches.
PlanRequest Planning::whole_request() const {
  PlanRequest request{.profile = minibatch_,
                      .cluster = job_.cluster,
                      .workers = parallel().workers,
                      .stages = parallel().stages,
                      .replicas = parallel().replicas,
                      .straight = false};
  fix_run(request);
  return request;
}

// Where the planner chooses among microbatches and replicas it must know what a small part costs:
// half the samples take more than half the time.
void Planning::weigh_sizes() {
  const int64_t samples = microbatch_.samples_per_microbatch;
  const int64_t least = job_.model().mixes_samples() ? 2 : 1;  // batch norm may reject one sample
  if (!chooses_run() || samples <= least) {
    return;
  }
  // A converted model's profile is slow to take, and here small parts are no way to a faster step.
  if (job_.model().converted != nullptr &&
      (parallel().workers == 1 || (parallel().stages == 1 && !is_open("microbatches")))) {
    return;
  }
  const Profile fewer = profile_of_(std::max(least, fewer_samples(samples)));
  if (fewer.samples_per_microbatch < samples) {  // a profile from a file is of one size
    note_fixed_shares(microbatch_, fewer);
  }
}

void Planning::plan() {
  if (const FullBatchPlanner* full_batch = find_full_batch_planner(job_.config)) {
    job_.simulated_as = of_this_run();
    full_batch->plan(job_, world_, profile_of_, keeps_plan_);
    job_.simulated_as.load = job_.load;
    job_.plan.threads = job_.threads;
    predict();
    share_cores();
    note_memory();
    return;
  }
  microbatch_ = profile_of_(first_profile_samples());
  weigh_sizes();
  // A job that is planned again has a profile, and limits that include its resident weights.
  const double resident = job_.profile.layers.empty() ? resident_frozen_share(job_, world_) : 0;
  minibatch_ = with_frozen_share(with_samples(microbatch_, train().batch), 1 - resident);
  const ParallelConfig given = parallel();
  try {
    choose_plan();
  } catch (const Error& error) {
    if (!is_memory_shortage(error) || !choose_sequence_parts(given)) {
      throw;
    }
  }
  keep_tied_ends_together();
  job_.plan.threads = job_.threads;
  check_rule(job_, note_);
  job_.config.train.lr_replicas = job_.plan.max_replicas();
  const int64_t replicas = batch_divisor(job_.plan);
  job_.num_split_replicas = replicas;
  check_batch(train().batch,
              parallel().microbatch_size ? std::optional<int64_t>(*parallel().microbatch_size)
                                         : std::nullopt,
              parallel().microbatches, replicas);
  job_.profile = job_.plan.num_used_ranks() == parallel().workers &&
                         microbatch_.samples_per_microbatch == samples_per_part(replicas)
                     ? microbatch_
                     : profile_of_(samples_per_part(replicas));
  job_.simulated_as = of_this_run();
  if (resident > 0) {
    add_resident_frozen_bytes(job_, resident);
  }
  predict();
  share_cores();
  plan_buckets(job_, world_, keeps_plan_ || parallel().plan_is_file());
  predict_range();
  if (job_.plan.split_parts > 1 && !job_.plan.has_mixed_degrees()) {
    job_.notes.push_back(split_note());
  }
  note_whole_sequences();
  note_operations(job_);
  note_ties();
  note_memory();
}

void Planning::choose_plan() {
  // The system can drop the pages of a file and read them again. So if no plan fits a measured
  // limit, the frozen weights are left out, and note_memory() warns.
  const auto tolerating_frozen = [this](const auto& step) {
    try {
      step();
    } catch (const Error&) {
      const auto has_frozen = [](const LayerProfile& layer) { return layer.frozen_bytes > 0; };
      if (!has_measured_limit(job_.config) || std::ranges::none_of(minibatch_.layers, has_frozen)) {
        throw;
      }
      minibatch_ = with_frozen_share(std::move(minibatch_), 0);
      step();
    }
  };
  tolerating_frozen([this] { make_stages(whole_request()); });
  adopt_choices();
  check_constraints(features_of(job_.plan));
  tolerating_frozen([this] { fit_to_memory(); });
}

// Where no plan fits in memory: plans with the fewest sequence parts that do. Returns false if
// there are none.
bool Planning::choose_sequence_parts(const ParallelConfig& given) {
  if (keeps_plan_ || given.split != "none" || given.plan_is_file() || schedule_plans() ||
      sequence_splits(job_.model(), 2).empty()) {
    return false;
  }
  ParallelConfig& config = job_.config.parallel;
  for (int parts = 2; parts <= given.workers; ++parts) {
    if (given.workers % parts != 0) {
      continue;
    }
    config = given;
    config.split = "sequence";
    config.split_parts = parts;
    try {
      choose_plan();
    } catch (const Error&) {
      continue;  // the caller reports why the plan without parts failed
    }
    job_.add_important_note(
        fmt::format("to fit in memory, each sequence is divided among {} workers", parts));
    return true;
  }
  config = given;
  return false;
}

// Whether the run is a plain 1f1b over several processes, whose stages the user left to planning.
bool Planning::may_move_tied_ends() const {
  const ParallelConfig& config = parallel();
  const Plan& plan = job_.plan;
  return !keeps_plan_ && world_ != nullptr && world_->spans_processes() &&
         (config.plan == "auto" || config.plan == ParallelConfig().plan) &&
         plan.schedule == "1f1b" && plan.rule == "bsp" && plan.shard == Shard::kNothing &&
         plan.split_parts == 1 && config.replan == "never" && config.deal != "on-demand" &&
         !config.balances_samples() && job_.load == nullptr;
}

void Planning::keep_tied_ends_together() {
  if (!may_move_tied_ends()) {
    return;
  }
  PlanRequest request = whole_request();
  request.refuses = [this](const Plan& plan) { return why_not(plan); };
  if (is_open("recompute")) {
    request.recompute.reset();
  }
  if (std::optional<Plan> plan = plan_with_tied_ends_together(job_.plan, request, *world_)) {
    job_.plan = *std::move(plan);
    adopt_choices();
  }
}

void Planning::note_ties() {
  constexpr double kNotableShare = 0.1;  // of a step
  const Plan& plan = job_.plan;
  const std::string tie = layout_of(job_.model(), world_, &plan).tie_across_stages;
  if (tie.empty()) {
    return;
  }
  const double transfer_s = world_ == nullptr ? 0 : tied_transfer_s(plan, whole_request(), *world_);
  if (transfer_s > kNotableShare * job_.predicted.step_s) {
    job_.add_important_note(fmt::format(
        "{}; its gradient takes {} per step between the processes, unless you freeze it{}", tie,
        format_seconds(transfer_s),
        parallel().stages && may_move_tied_ends()
            ? "; without `stages`, one process may keep both layers"
            : ""));
  } else if (plan.schedule == kPlacedOneFOneB && transfer_s == 0) {
    job_.add_important_note(tie + "; one process keeps both, so that its gradient crosses no link");
  } else {
    job_.notes.push_back(tie + "; their stages add up its gradient in every step");
  }
}

// A plan for the ranks of one part, with a group in place of each.
Plan Planning::on_groups(const Plan& of_part) const {
  const int parts = num_parts(job_);
  Plan plan = parts > 1 ? split_plan(of_part, parts) : of_part;
  if (parallel().split == "sequence") {
    plan.layer_splits = sequence_splits(job_.model(), parts);
  }
  return plan;
}

// Layers and ranks of each stage, planned for the ranks of one part, which then stand for all.
void Planning::make_stages(const PlanRequest& whole) {
  if (keeps_plan_) {
    return;
  }
  const int parts = num_parts(job_);
  Plan one_stage;
  one_stage.stages = {{layer_names(whole.profile), {0}}};
  const Profile part = profile_of_part(whole.profile, on_groups(one_stage), job_.cluster);
  Cluster places = cluster_of_replicas(job_.cluster, parts);
  if (must_fit_memory(job_.config) && planner_traits(parallel().plan).yields_to_memory &&
      !chooses_run()) {
    places = without_memory_limit(std::move(places));  // fit_to_memory() decides
  }
  PlanRequest request{.profile = part,
                      .cluster = places,
                      .workers = parallel().workers / parts,
                      .stages = parallel().stages,
                      .replicas = parallel().replicas,
                      .straight = false};
  fix_run(request);
  if (request.run.all_reduce_s) {
    request.run.all_reduce_s = [of_ranks = request.run.all_reduce_s, parts](std::vector<int> ranks,
                                                                            double bytes) {
      for (int& rank : ranks) {
        rank *= parts;
      }
      return of_ranks(ranks, bytes);
    };
  }
  if (schedule_plans()) {
    job_.plan = find_schedule(parallel().schedule)
                    .builtin->planner(job_.config, blocks_between_losses(job_.model()));
    apply_config(job_.plan);
  }
  if (parallel().plan_is_file() || schedule_plans()) {
    const PlanRequest free{.profile = whole.profile,
                           .cluster = job_.cluster,
                           .workers = parallel().workers,
                           .stages = std::nullopt,
                           .replicas = {},
                           .straight = false};
    const Plan formula = make_plan("one", free);
    job_.plan.data_parallel_minibatch_s = formula.data_parallel_minibatch_s;
    job_.plan.one_worker_minibatch_s = formula.one_worker_minibatch_s;
    job_.plan.minibatch_s = pipedream_minibatch_s(job_.plan, whole.profile, job_.cluster);
    return;
  }
  if (chooses_run()) {
    choose_run(request);
  } else if (deals() || planner_traits(parallel().plan).places_branches) {
    if (const PlannerTraits traits = planner_traits(parallel().plan);
        traits.in_runs != nullptr || (traits.simulates && !traits.chooses_split)) {
      request.refuses = [this](const Plan& plan) { return why_not(on_groups(plan)); };
    }
    job_.plan = make_run_plan(parallel().plan, request);
    apply_config(job_.plan);
  } else {
    request.stages.reset();
    request.replicas.clear();
    job_.plan = make_placed_plan(parallel().plan, request, parallel().schedule,
                                 schedule_config(parallel_of_part(job_)));
    apply_config(job_.plan);
  }
  if (parts > 1) {
    job_.plan = on_groups(job_.plan);
    if (planner_traits(parallel().plan).splits_layers && deals() && parallel().split == "tensor") {
      job_.plan = with_layer_splits(job_.plan, whole);
    }
  }
}

void Planning::fit_to_memory() {
  if (!must_fit_memory(job_.config)) {
    return;
  }
  PlanRequest request = whole_request();
  request.refuses = [this](const Plan& plan) { return why_not(plan); };
  const PlannerTraits planner = planner_traits(parallel().plan);
  // Batch norm makes the result depend on the microbatches, so memory alone does not change them.
  if (is_open("microbatches") && (planner.chooses_run || !job_.model().mixes_samples())) {
    request.microbatches.reset();
  }
  if (is_open("recompute")) {
    request.recompute.reset();
  }
  if (is_open("shard")) {
    request.shard.reset();
  }
  Plan plan = fit_memory(job_.plan, request, planner.yields_to_memory && !schedule_plans());
  if (plan != job_.plan) {
    for (const std::string& note : plan.notes) {
      job_.add_important_note(note);
    }
    job_.plan = std::move(plan);
    adopt_choices();
  }
}

void Planning::predict() {
  job_.predicted =
      simulate_plan(job_.plan, job_.profile, job_.cluster, train().batch, job_.simulated_as);
  job_.plan.memory = memory_by_rank(job_.predicted);
}

// Emulated devices take exactly the profile's times.
void Planning::predict_range() {
  if (job_.emulation && emulates_devices(*job_.emulation)) {
    return;
  }
  const double slow_s =
      simulate_slow_step_s(job_.plan, job_.profile, job_.cluster, train().batch, job_.simulated_as);
  job_.predicted.trace.slow_step_s = slow_s > job_.predicted.step_s ? slow_s : 0;
}

void Planning::share_cores() {
  if (!job_.cores.too_few()) {
    return;
  }
  job_.slowdown = sharing_slowdown(job_.predicted.trace, job_.cores);
  job_.profile = slowed(std::move(job_.profile), job_.slowdown);
  predict();
  job_.add_important_note(fmt::format(
      "{} workers share {} {}: computing is predicted to take {:.2f} times as long as with a core "
      "each",
      job_.cores.ranks.size(), job_.cores.num_cores, job_.cores.num_cores == 1 ? "core" : "cores",
      job_.slowdown));
}

// The plan fits by the first profile. The one taken at its own microbatch size may differ.
void Planning::note_memory() {
  if (const auto shortage = memory_shortage(job_.plan.memory, job_.cluster)) {
    const FullBatchPlanner* full_batch = find_full_batch_planner(job_.config);
    job_.add_important_note(fmt::format("memory may run out: {}; {}", *shortage,
                                        full_batch != nullptr
                                            ? full_batch->memory_remedy
                                            : "set more microbatches, recompute or shard"));
  }
}

// What the plan will run under, but for what the planner is to choose.
void Planning::fix_run(PlanRequest& request) const {
  const ParallelConfig& config = parallel();
  const auto fixed = [&](const char* key) { return !chooses_run() || !is_open(key); };
  request.run = of_this_run();
  request.encoder_layers = job_.model().size_weights.encoder_layers;
  request.rule_options = rule_options(job_.config);
  request.update = config.update;
  request.bucket_choices = bucket_choices(config, world_);
  // `verify` checks tensor parallelism under bsp only, so no planner chooses it under another rule.
  request.splits = config.leaves("split") && config.split != "sequence" && config.rule == "bsp" &&
                   !conflict_at(2);
  if (fixed("schedule")) {
    request.schedule = config.schedule;
  }
  if (fixed("rule")) {
    request.rule = config.rule;
  }
  if (fixed("microbatches")) {
    request.microbatches = config.microbatches;
  }
  if (fixed("recompute")) {
    request.recompute = config.recompute;
  }
  if (fixed("shard")) {
    request.shard = config.shard;
  }
}

// Stages and, of what the file leaves free, schedule, rule, microbatches, recompute and shard.
void Planning::choose_run(PlanRequest& request) {
  request.refuses = [this](const Plan& part) {
    const Plan plan = on_groups(part);
    const std::optional<std::string> reason =
        is_open("rule") ? why_rule_is_unverifiable(plan, parallel().codec) : std::nullopt;
    return reason ? reason : why_not(plan);
  };
  request.ranked = [this](const RankedPlan& ranked) {
    detail_(fmt::format("{} per step: {}, {} with {}, rule {}, recompute {}, shard {}; {}",
                        format_seconds(ranked.step_s), describe(ranked.plan), ranked.plan.schedule,
                        counted(ranked.plan.microbatches, "microbatch"), ranked.plan.rule,
                        to_string(ranked.plan.recompute), to_string(ranked.plan.shard),
                        ranked.reason));
  };
  job_.plan = make_plan(parallel().plan, request);
  job_.notes.insert(job_.notes.end(), job_.plan.notes.begin(), job_.plan.notes.end());
  if (!request.schedule && !has_flush(*find_schedule(job_.plan.schedule).builtin)) {
    // They say how the planner's own choice changes the results.
    job_.important_notes.insert(job_.important_notes.end(), job_.plan.notes.begin(),
                                job_.plan.notes.end());
  }
  adopt_choices();
  note_batch_norm(job_, note_);
  apply_config(job_.plan);
}

// What a profile does not show.
std::optional<std::string> Planning::why_not(const Plan& plan) const {
  const ScheduleBuiltin& builtin = *find_schedule(plan.schedule).builtin;
  const std::vector<std::string> policies = builtin.policies();
  if (!parallel().policy.empty() &&
      std::find(policies.begin(), policies.end(), parallel().policy) == policies.end()) {
    return "the schedule does not support the weight policy";
  }
  if (const PlanningMode* mode = find_planning_mode(job_.config);
      mode != nullptr && plan.num_stages() > 1) {
    return fmt::format("{} runs on one stage", mode->name);
  }
  try {
    check_constraints(features_of(plan));
    check_mixed_degrees(job_.model(), plan);
    const ScheduleConfig shape = schedule_config(plan);
    if (parallel().chunks && std::max(shape.chunks, 1) != *parallel().chunks) {
      return "another number of chunks";
    }
    check_batch(train().batch,
                parallel().microbatch_size ? std::optional<int64_t>(*parallel().microbatch_size)
                                           : std::nullopt,
                plan.microbatches,
                builtin.deals && !has_flush(builtin) ? 1 : shape.num_parts() / plan.microbatches);
  } catch (const Error& error) {
    return error.message();
  }
  return std::nullopt;
}

PlanSimulation Planning::of_this_run() const {
  PlanSimulation run{.policy = parallel().policy,
                     .optimizer_buffers = static_cast<int>(optimizer_state(train()).buffers.size()),
                     .clips = needs_gradient_norm(train()),
                     .all_reduce_s = all_reduce_s(job_.reductions),
                     .seed = train().seed,
                     .overlaps = !job_.emulation || !emulates_devices(*job_.emulation),
                     .on_demand = parallel().deal == "on-demand",
                     .ties = tied_weights(job_.model())};
  if (job_.emulation && parallel().cluster != "auto") {
    run.all_reduce_s = {};  // emulated links take the cluster's time, whichever program sums
  }
  // A cluster file describes other devices than this machine's threads.
  run.fuses_updates = train().device.starts_with("cpu") && !job_.emulation &&
                      parallel().cluster == "auto" && !updates_whole_matrices(train());
  run.load = job_.load;
  run.pairwise_shards = !run.all_reduce_s;  // threads and emulated links have no backend
  run.keeps_weight_casts =
      !train().device.starts_with("cpu") && train().precision != Precision::kFull;
  run.has_buckets = parallel().bucket_bytes.value_or(0) > 0;
  run.boundary_codec = boundary_codec_of(parallel());
  for (int rank = 0; rank < parallel().workers; ++rank) {
    run.node_of_rank.push_back(world_ == nullptr ? 0 : world_->process_of(rank));
  }
  if (job_.config.emulate && job_.config.emulate->spell_steps > 0) {
    run.slowdown = [emulate = *job_.config.emulate, workers = parallel().workers](int rank,
                                                                                  int64_t step) {
      return spell_slowdown(emulate, rank, workers, step);
    };
  }
  return run;
}

void Planning::note_whole_sequences() {
  const Model& model = job_.model();
  std::vector<int> whole;
  for (int l = 0; parallel().split == "sequence" && l < std::ssize(model.layers); ++l) {
    if (job_.plan.split_parts > 1 && !why_sequence_stays_whole(model, l).empty()) {
      whole.push_back(l);
    }
  }
  if (!whole.empty()) {
    job_.add_important_note(
        fmt::format("every worker computes all tokens in {} of {} layers; for \"{}\", {}",
                    whole.size(), model.layers.size(), model.layers[whole.front()]->name(),
                    why_sequence_stays_whole(model, whole.front())));
  }
}

std::string Planning::split_note() const {
  if (is_context_parallel(job_.plan.layer_splits, job_.plan.split_parts)) {
    return fmt::format("context parallelism divides each sequence among {} ranks",
                       job_.plan.split_parts);
  }
  if (!job_.plan.layer_splits.empty()) {
    return fmt::format("groups of {} ranks split {}; the other layers are replicated",
                       job_.plan.split_parts, describe_splits(job_.plan.layer_splits));
  }
  const std::set<std::string> split = split_layers(job_.model(), job_.plan.split_parts);
  const std::vector<std::string> whole = replicated_matrices(job_.model(), job_.plan.split_parts);
  return fmt::format(
      "tensor parallelism of degree {} splits {}; the other layers are replicated{}{}",
      job_.plan.split_parts, join(std::vector<std::string>(split.begin(), split.end()), ", "),
      whole.empty() ? "" : ", and these weights stay whole: ", join(whole, ", "));
}

// By the planner's free choice, under what this run runs under.
Plan Planning::alternative_plan(const std::string& planner, const PlanRequest& request) const {
  Plan plan = make_plan(planner, request);
  apply_config(plan);
  plan.shard = Shard::kNothing;
  const bool replicated = std::any_of(plan.stages.begin(), plan.stages.end(),
                                      [](const PlanStage& s) { return s.ranks.size() > 1; });
  // Plain data parallelism splits each minibatch, whatever the schedule of this run does; and one
  // with a placement of its own is no judge of other plans.
  if ((replicated && plan.num_stages() == 1) || !deals()) {
    plan.schedule = "1f1b";
  }
  return plan;
}

Simulation Planning::simulate_alternative(const Plan& plan) const {
  // Without its own policy: the alternative may run under another schedule.
  PlanSimulation alternative = of_this_run();
  alternative.policy.clear();
  alternative.clips = false;
  const auto simulated = [&](const Profile& profile) {
    return simulate_plan(plan, profile, job_.cluster, train().batch, alternative);
  };
  Simulation alone = simulated(microbatch_);
  return job_.cores.too_few()
             ? simulated(slowed(microbatch_, sharing_slowdown(alone.trace, job_.cores)))
             : std::move(alone);
}

void Planning::add_alternatives() {
  job_.alternatives.insert(
      job_.alternatives.begin(),
      Alternative{"this plan", describe(job_.plan), job_.predicted.step_s, job_.plan.minibatch_s});
  if (find_planning_mode(job_.config) != nullptr || schedule_plans()) {
    note_idle_workers();
    return;  // the other planners do not apply
  }
  const Cluster cluster =
      must_fit_memory(job_.config) ? without_memory_limit(job_.cluster) : job_.cluster;
  PlanRequest free{minibatch_, cluster, parallel().workers, {}, {}, false};
  fix_run(free);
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
      const Plan plan = alternative_plan(choice.planner, free);
      const Simulation simulation = simulate_alternative(plan);
      const bool fits = !must_fit_memory(job_.config) ||
                        !memory_shortage(memory_by_rank(simulation), job_.cluster);
      job_.alternatives.push_back({choice.name, fits ? describe(plan) : "does not fit in memory",
                                   fits ? simulation.step_s : 0, plan.minibatch_s});
    } catch (const Error& error) {
      if (error.code() != ErrorCode::kInvalidArgument && error.code() != ErrorCode::kUnsupported) {
        throw;
      }
      job_.notes.push_back(fmt::format("{}: {}", choice.name, error.message()));
      job_.alternatives.push_back({choice.name, "-", 0, 0});
    }
  }
  const double own_s = job_.alternatives.front().predicted_s;
  const Alternative& data_parallel = job_.alternatives[2];
  if (job_.plan.num_stages() > 1 && data_parallel.predicted_s > 0 &&
      data_parallel.predicted_s < own_s) {
    job_.notes.push_back(fmt::format(
        "plain data parallel is predicted to be faster here: {} per step against {}; to use it set "
        "plan = \"data-parallel\", schedule = \"1f1b\" and remove stages and replicas",
        format_seconds(data_parallel.predicted_s), format_seconds(own_s)));
  }
  note_idle_workers();
}

void Planning::note_idle_workers() {
  if (job_.plan.num_used_ranks() < parallel().workers) {
    job_.add_important_note(fmt::format("the plan leaves {} of {} workers idle",
                                        parallel().workers - job_.plan.num_used_ranks(),
                                        parallel().workers));
  }
}

}  // namespace millrace::internal
