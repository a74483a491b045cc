#include "millrace/tools/verify/oracle.h"

#include <ATen/ops/empty_like.h>

#include <algorithm>
#include <numeric>
#include <utility>

#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/train/session.h"
#include "millrace/runtime/worker/feed.h"
#include "millrace/tools/verify/internal/oracle_parts.h"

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

OracleStage::OracleStage(const Model& model, const std::vector<int>& layers,
                         const std::vector<int>& ranks, const TrainConfig& config)
    : stage(model, layers),
      optimizer(make_optimizer(config, flat_layout(stage))),
      clip_norm(config.clip_norm),
      order(internal::by_rank(ranks)),
      buffers(stage.new_buffers()) {
  stage.initialize(versions.emplace_back(stage.new_flat()), config.seed);
  for (std::size_t replica = 0; replica < ranks.size(); ++replica) {
    sums.push_back(stage.new_flat());
  }
}

at::Tensor OracleStage::end_round(double lr, StageFacts& facts) {
  const auto count = static_cast<double>(std::exchange(samples, 0));
  facts.magnitude = internal::magnitude_of(sums, count);
  at::Tensor sum = internal::take_sum(sums, order);
  append_parameters(stage, sum, count, facts.gradients);
  at::Tensor next = at::empty_like(versions.back());
  const double clip = clip_of(clip_norm, sum, count);
  optimizer->update(versions.back(), next, sum, {.samples = count, .lr = lr, .clip = clip});
  return next;
}

void OracleStage::add_version(at::Tensor flat, StageFacts& facts) {
  append_parameters(stage, flat, 1.0, facts.weights);
  versions.push_back(std::move(flat));
}

DelayedSgdOracle::DelayedSgdOracle(const Model& model, const Plan& plan, bool vertical_sync,
                                   const TrainConfig& config, LrOfStep lr)
    : model_(&model),
      vertical_sync_(vertical_sync),
      seed_(config.seed),
      lr_(or_constant(std::move(lr), config)) {
  MILLRACE_CHECK(!config.clip_norm || plan.num_stages() == 1,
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
    Part& part = parts_.emplace_back(model, stages[s], plan.stages[s].ranks, config);
    part.replicas = static_cast<int64_t>(plan.stages[s].ranks.size());
    part.warm_up = (ranks_from_here + part.replicas - 1) / part.replicas - 1;
    part.warm_up *= delay_factor;
    part.round = plan.update == UpdateRule::kStep ? all_rounds : part.replicas;
    ranks_from_here -= part.replicas;
  }
}

// The version that the present minibatch reads on a stage.
int64_t DelayedSgdOracle::version_of(const Part& part) const {
  const int64_t backwards = std::max<int64_t>(0, minibatch_ / part.replicas - part.warm_up);
  return backwards / (part.round / part.replicas);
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
      StageFacts& own = facts.stages[static_cast<int>(s)];
      part.add_version(part.end_round(lr_(minibatch_), own), own);
    }
  }
  ++minibatch_;
  return facts;
}

}  // namespace millrace
