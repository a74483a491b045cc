#include "millrace/tools/verify/internal/oracle_parts.h"

#include <ATen/ops/zeros_like.h>

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>

#include "millrace/model/optim/clip.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/runtime/worker/dealer.h"

namespace millrace::internal {

LrOfStep or_constant(LrOfStep lr, const TrainConfig& config) {
  return lr ? std::move(lr) : [rate = config.lr](int64_t /*step*/) { return rate; };
}

double clip_of(const std::optional<double>& clip_norm, const at::Tensor& gradient_sum,
               double samples) {
  return clip_norm ? clip_factor(std::sqrt(squared_norm(gradient_sum)) / samples, *clip_norm) : 1.0;
}

at::Tensor parameter_view(const at::Tensor& flat, const ParameterSlot& slot) {
  return flat.narrow(0, slot.offset, slot.elements).view(slot.shape);
}

void append_parameters(const Stage& stage, const at::Tensor& flat, double divisor,
                       std::vector<at::Tensor>& out) {
  for (const ParameterSlot& slot : stage.slots()) {
    const at::Tensor parameter = parameter_view(flat, slot);
    out.push_back(divisor == 1.0 ? parameter.clone() : parameter.div(divisor));
  }
}

at::Tensor flat_of(const Stage& stage, const Tensors& parameters) {
  at::Tensor flat = stage.new_flat();
  for (std::size_t p = 0; p < stage.slots().size(); ++p) {
    parameter_view(flat, stage.slots()[p]).copy_(parameters.at(p));
  }
  return flat;
}

at::Tensor magnitude_of(const Tensors& sums, double samples) {
  at::Tensor magnitude = at::zeros_like(sums.front(), at::kDouble);
  for (const at::Tensor& sum : sums) {
    magnitude.add_(sum.abs());
  }
  return magnitude.div_(samples);
}

std::vector<std::size_t> by_rank(const std::vector<int>& ranks) {
  std::vector<std::size_t> order(ranks.size());
  std::iota(order.begin(), order.end(), 0);
  std::sort(order.begin(), order.end(),
            [&](std::size_t a, std::size_t b) { return ranks[a] < ranks[b]; });
  return order;
}

at::Tensor take_sum(std::vector<at::Tensor>& sums, const std::vector<std::size_t>& order) {
  at::Tensor sum = sums[order.front()].clone();
  sums[order.front()].zero_();
  for (std::size_t i = 1; i < order.size(); ++i) {
    sum.add_(sums[order[i]]);
    sums[order[i]].zero_();
  }
  return sum;
}

std::vector<std::size_t> replica_of_microbatch(const Model& model, const Plan& plan,
                                               const Schedule& schedule, int stage) {
  const LoweredSchedule lowered = lower(schedule, plan, 1, stage_links(plan, model.edges()), false);
  const auto blocks = microbatches_by_replica(lowered, stage);
  const std::vector<std::size_t> places =
      by_rank(plan.stages[static_cast<std::size_t>(stage)].ranks);
  std::vector<std::size_t> replicas(static_cast<std::size_t>(schedule.num_microbatches), 0);
  for (std::size_t r = 0; r < blocks.size(); ++r) {
    for (const int64_t microbatch : blocks[places[r]]) {
      replicas.at(static_cast<std::size_t>(microbatch)) = r;
    }
  }
  return replicas;
}

void MicrobatchPass::forward(const Stage& stage, const LayerContext& context,
                             const WeightViews& weights, LossSums& loss) {
  Tensors inputs;
  for (const Border& border : stage.inputs()) {
    inputs.push_back(border.producer == kModelInput
                         ? at::Tensor()
                         : activations_.at({border.producer, border.output}));
  }
  stage.set_data(batch_, inputs);
  const Tensors outputs =
      stage.forward(context, inputs, weights, batch_.target, stashes_.emplace_back(), loss);
  for (std::size_t k = 0; k < outputs.size(); ++k) {
    const Border& border = stage.outputs()[k];
    activations_[{border.producer, border.output}] = outputs[k];
  }
}

void MicrobatchPass::backward(const Stage& stage, const WeightViews& weights,
                              const WeightViews& sums) {
  Stash stash = std::move(stashes_.back());
  stashes_.pop_back();
  if (!stage.has_backward()) {
    return;
  }
  std::vector<BorderGradient> incoming;
  for (std::size_t k = 0; k < stage.outputs().size(); ++k) {
    const Border& border = stage.outputs()[k];
    const Tensors& parts = gradients_[{border.producer, border.output}];
    for (auto gradient = parts.rbegin(); gradient != parts.rend(); ++gradient) {
      incoming.push_back({static_cast<int>(k), 0, *gradient});
    }
  }
  const Tensors outgoing = stage.backward(stash, weights, incoming, sums);
  for (std::size_t k = 0; k < outgoing.size(); ++k) {
    const Border& border = stage.inputs()[k];
    if (outgoing[k].defined()) {
      gradients_[{border.producer, border.output}].push_back(outgoing[k]);
    }
  }
}

}  // namespace millrace::internal
