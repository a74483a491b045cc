#include "millrace/verify/oracle.h"

#include <ATen/ops/empty_like.h>

#include <algorithm>
#include <numeric>
#include <utility>

#include "millrace/runtime/feed.h"
#include "millrace/schedule/registry.h"
#include "millrace/train/session.h"
#include "millrace/verify/internal/oracle_parts.h"

namespace millrace {
namespace {

using internal::append_parameters;
using internal::clip_of;
using internal::or_constant;

}  // namespace

WholeBatchOracle::WholeBatchOracle(const Model& model, const TrainConfig& config, int parts,
                                   LrOfStep lr)
    : model_(&model),
      stage_(model, 0, static_cast<int>(model.layers.size())),
      optimizer_(make_optimizer(config, flat_layout(stage_))),
      buffers_(stage_.new_buffers()),
      seed_(config.seed),
      parts_(model.mixes_samples() ? parts : 1),
      clip_norm_(config.clip_norm),
      lr_(or_constant(std::move(lr), config)) {}

StepFacts WholeBatchOracle::step(const std::vector<at::Tensor>& weights, const Dataset& dataset,
                                 const int64_t* indices, int64_t count, int64_t step) {
  at::Tensor flat = internal::flat_of(stage_, weights);
  const WeightViews views = stage_.views(flat);
  const Batch whole = dataset.get(indices, count, model_->dtype());
  at::Tensor sums = stage_.new_flat();
  const WeightViews sum_views = stage_.views(sums);
  LossSums loss;
  int64_t place = 0;
  for (const int64_t size : microbatch_sizes(*model_, count, parts_)) {
    if (size == 0) {
      continue;
    }
    internal::MicrobatchPass pass(microbatch_of(*model_, whole, place, size));
    const LayerContext context{
        .training = true, .seed = seed_, .step = step, .first_place = place, .buffers = buffers_};
    pass.forward(stage_, context, views, loss);
    pass.backward(stage_, views, sum_views);
    place += size;
  }
  StepFacts facts;
  facts.loss_sum = loss.loss;
  StageFacts& all = facts.stages[0];
  const auto samples = static_cast<double>(count);
  append_parameters(stage_, sums, samples, all.gradients);
  const double clip = clip_of(clip_norm_, sums, samples);
  optimizer_->update(flat, flat, sums, {.samples = samples, .lr = lr_(step_++), .clip = clip});
  append_parameters(stage_, flat, 1.0, all.weights);
  return facts;
}

DelayedSgdOracle::DelayedSgdOracle(const Model& model, const Plan& plan, bool vertical_sync,
                                   const TrainConfig& config, LrOfStep lr)
    : model_(&model),
      vertical_sync_(vertical_sync),
      seed_(config.seed),
      clip_norm_(config.clip_norm),
      lr_(or_constant(std::move(lr), config)) {
  MILLRACE_CHECK(!clip_norm_ || plan.num_stages() == 1,
                 "stages that update at different times have no global gradient norm");
  int64_t ranks_from_here = plan.num_used_ranks();
  int64_t all_rounds = 1;
  for (const PlanStage& stage : plan.stages) {
    all_rounds = std::lcm(all_rounds, static_cast<int64_t>(stage.ranks.size()));
  }
  const ScheduleBuiltin* builtin = registered_schedule(plan.schedule);
  const int delay_factor = builtin != nullptr ? std::max(builtin->delay_factor, 1) : 1;
  const std::vector<std::vector<int>> stages = stage_layers(plan, model);
  for (std::size_t s = 0; s < stages.size(); ++s) {
    Stage stage(model, stages[s]);
    std::unique_ptr<Optimizer> optimizer = make_optimizer(config, flat_layout(stage));
    at::Tensor initial = stage.new_flat();
    stage.initialize(initial, config.seed);
    Part part(std::move(stage), std::move(optimizer));
    part.replicas = static_cast<int64_t>(plan.stages[s].ranks.size());
    part.warm_up = (ranks_from_here + part.replicas - 1) / part.replicas - 1;
    part.warm_up *= delay_factor;
    part.round = plan.update == UpdateRule::kStep ? all_rounds : part.replicas;
    part.versions.push_back(std::move(initial));
    part.buffers = part.stage.new_buffers();
    for (int64_t replica = 0; replica < part.replicas; ++replica) {
      part.sums.push_back(part.stage.new_flat());
    }
    part.order = internal::by_rank(plan.stages[s].ranks);
    ranks_from_here -= part.replicas;
    parts_.push_back(std::move(part));
  }
}

// The version that the present minibatch reads on a stage.
int64_t DelayedSgdOracle::version_of(const Part& part) const {
  const int64_t backwards = std::max<int64_t>(0, minibatch_ / part.replicas - part.warm_up);
  return backwards / (part.round / part.replicas);
}

void DelayedSgdOracle::update(Part& part, StageFacts& facts) {
  const auto samples = static_cast<double>(part.samples);
  facts.magnitude = internal::magnitude_of(part.sums, samples);
  at::Tensor sum = internal::take_sum(part.sums, part.order);
  append_parameters(part.stage, sum, samples, facts.gradients);
  at::Tensor next = at::empty_like(part.versions.back());
  const double clip = clip_of(clip_norm_, sum, samples);
  part.optimizer->update(part.versions.back(), next, sum,
                         {.samples = samples, .lr = lr_(minibatch_), .clip = clip});
  append_parameters(part.stage, next, 1.0, facts.weights);
  part.versions.push_back(std::move(next));
  part.samples = 0;
}

StepFacts DelayedSgdOracle::step(const Dataset& dataset, const int64_t* indices, int64_t count,
                                 bool last, int64_t step) {
  const Batch whole = dataset.get(indices, count, model_->dtype());
  internal::MicrobatchPass pass(microbatch_of(*model_, whole, 0, count));
  std::vector<WeightViews> views;
  StepFacts facts;
  LossSums loss;
  for (std::size_t s = 0; s < parts_.size(); ++s) {
    const Part& part = parts_[s];
    const int64_t version = version_of(vertical_sync_ ? parts_.front() : part);
    views.push_back(part.stage.views(part.versions.at(static_cast<std::size_t>(version))));
    const LayerContext context{
        .training = true, .seed = seed_, .step = step, .first_place = 0, .buffers = part.buffers};
    pass.forward(part.stage, context, views.back(), loss);
  }
  facts.loss_sum = loss.loss;
  for (std::size_t s = parts_.size(); s-- > 0;) {
    const Part& part = parts_[s];
    const at::Tensor& sum = part.sums[static_cast<std::size_t>(minibatch_ % part.replicas)];
    pass.backward(part.stage, views[s], part.stage.views(sum));
  }
  for (std::size_t s = 0; s < parts_.size(); ++s) {
    Part& part = parts_[s];
    part.samples += count;
    if (last || (minibatch_ + 1) % part.round == 0) {
      update(part, facts.stages[static_cast<int>(s)]);
    }
  }
  ++minibatch_;
  return facts;
}

}  // namespace millrace
