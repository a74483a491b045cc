#include "millrace/call/internal/rank_pass.h"

#include <algorithm>

#include "millrace/model/weight_casts.h"

namespace millrace::internal {
namespace {

// A sum of more gradients than this is kept in float32, because each addition in 16 bits rounds.
constexpr int64_t kMaxNarrowTerms = 4;

}  // namespace

RankPass::RankPass(Call& call, CallPhase phase, const std::vector<Tensors>& gradients,
                   Communicator& communicator)
    : call_(call),
      phase_(phase),
      gradients_(gradients),
      communicator_(communicator),
      stages_(call.program->stages_of(communicator.rank())),
      recompute_(call.program->plan().recompute) {
  const CallProgram& program = *call.program;
  const bool synchronizes =
      synchronizes_batch_norm(program.model(), program.schedule(), program.plan().rule);
  for (const auto& [index, own] : stages_) {
    batch_norm_.try_emplace(
        index, communicator,
        synchronizes ? program.schedule().stage_ranks[index] : std::vector<int>(), index);
  }
}

void RankPass::run() {
  WeightCasts casts([this](const at::Tensor& tensor) { return is_reused_weight(tensor); });
  const WeightCasts::Scope scope(casts);
  unless_failed([this] {
    for (const auto& [index, own] : stages_) {
      prepare_stage(index, own);
    }
  });
  interpret(call_.program->schedule(), communicator_.rank(), 1, *this);
  for (auto& [index, group] : batch_norm_) {
    group.drain();
  }
  casts.clear();
  sums_.clear();
  unless_failed([this] {
    for (auto& [name, sum] : named_sums_) {
      sum = sum.to(call_.tensors.at(name).scalar_type());
    }
  });
}

bool RankPass::is_reused_weight(const at::Tensor& tensor) const {
  const auto holds_it = [&tensor](const auto& entry) {
    return entry.second.storage().data() == tensor.storage().data();
  };
  return repeats_weights_ && tensor.has_storage() && std::ranges::any_of(call_.tensors, holds_it);
}

void RankPass::prepare_stage(int index, const CallStage& own) {
  const int64_t microbatches = std::ranges::count_if(
      own.microbatches, [this](int64_t m) { return call_.microbatches[m].samples > 0; });
  if (microbatches == 0) {
    return;
  }
  repeats_weights_ = repeats_weights_ || microbatches > 1 || phase_ == CallPhase::kBoth;
  weights_[index].resize(own.stage.num_layers());
  sums_[index].resize(own.stage.num_layers());
  int layer = 0;
  for (const ParameterSlot& slot : own.stage.slots()) {
    while (own.stage.layer(layer).name() != slot.layer) {
      ++layer;
    }
    const at::Tensor& weight = call_.tensors.at(slot.name);
    weights_[index][layer].push_back(weight);
    if (phase_ != CallPhase::kForward) {
      const at::ScalarType dtype = microbatches > kMaxNarrowTerms
                                       ? c10::promoteTypes(weight.scalar_type(), at::kFloat)
                                       : weight.scalar_type();
      named_sums_.emplace_back(slot.name, weight.new_zeros(weight.sizes(), dtype));
      sums_[index][layer].push_back(named_sums_.back().second);
    }
  }
}

// Leaving out one direction of a schedule with a flush cannot make the other wait forever.
bool RankPass::is_in_phase(const Action& action) const {
  const bool is_forward = action.kind == ActionKind::kForward ||
                          action.kind == ActionKind::kSendForward ||
                          action.kind == ActionKind::kReceiveForward;
  return phase_ != (is_forward ? CallPhase::kBackward : CallPhase::kForward);
}

void RankPass::unless_failed(const std::function<void()>& work) {
  try {
    if (!stopped_) {
      work();
    }
  } catch (...) {
    stopped_ = true;
    failure_ = std::current_exception();
  }
}

void RankPass::for_microbatches(const Action& action,
                                const std::function<void(int64_t, CallSlot&)>& work) {
  for (int64_t m = action.first; is_in_phase(action) && m <= action.last; ++m) {
    batch_norm_.at(action.stage).run([&] {
      if (call_.microbatches[m].samples > 0) {
        unless_failed([&] { work(m, call_.slots.at({action.stage, m})); });
      }
    });
  }
}

CallSlot* RankPass::local_slot(int stage, int64_t microbatch) {
  const auto found = stages_.find(stage);
  return found != stages_.end() && found->second.microbatches.contains(microbatch)
             ? &call_.slots.at({stage, microbatch})
             : nullptr;
}

Tensors RankPass::run_layers(int stage, int64_t microbatch, CallSlot& slot, bool backward_follows) {
  const Stage& layers = stages_.at(stage).stage;
  const Call::Microbatch& part = call_.microbatches[microbatch];
  layers.set_data(part.batch, slot.inputs);
  slot.stash.keeps_inputs_only = recompute_ == Recompute::kLayer;
  LossSums unused;
  return layers.forward(
      {.seed = call_.seed, .first_place = part.first, .backward_follows = backward_follows},
      slot.inputs, weights_.at(stage), part.batch.target, slot.stash, unused);
}

void RankPass::forward(const Action& action) {
  const CallStage& own = stages_.at(action.stage);
  const bool repeats = recompute_ == Recompute::kStage && own.stage.has_backward();
  for_microbatches(action, [&](int64_t m, CallSlot& slot) {
    slot.outputs = run_layers(action.stage, m, slot,
                              phase_ == CallPhase::kBoth && own.backward_follows && !repeats);
    if (repeats) {
      slot.stash = {};
    } else {
      slot.inputs.clear();
    }
    if (CallSlot* next = local_slot(action.stage + 1, m)) {
      const std::vector<int>& places = stages_.at(action.stage + 1).borders.from(action.stage);
      for (std::size_t k = 0; k < places.size(); ++k) {
        next->inputs[places[k]] = std::move(slot.outputs[k]);
      }
    }
  });
}

void RankPass::backward(const Action& action) {
  const CallStage& own = stages_.at(action.stage);
  if (!own.stage.has_backward()) {
    return;
  }
  const bool is_whole = action.kind == ActionKind::kBackward;
  for_microbatches(action, [&](int64_t m, CallSlot& slot) {
    if (recompute_ == Recompute::kStage) {
      run_layers(action.stage, m, slot, is_whole);
      slot.inputs.clear();
    }
    if (own.stage.is_last()) {
      slot.stash.loss_gradients = gradients_.at(m);
    }
    const WeightViews& weights = weights_.at(action.stage);
    slot.input_gradients =
        is_whole ? own.stage.backward(slot.stash, weights, slot.gradients, sums_.at(action.stage))
                 : own.stage.backward_input(slot.stash, weights, slot.gradients);
    slot.gradients.clear();
    if (CallSlot* previous = local_slot(action.stage - 1, m)) {
      const std::vector<int>& places = own.borders.from(action.stage - 1);
      for (int k = 0; k < std::ssize(places); ++k) {
        if (at::Tensor& gradient = slot.input_gradients[places[k]]; gradient.defined()) {
          previous->gradients.push_back({k, action.stage, std::move(gradient)});
        }
      }
    }
  });
}

void RankPass::weight_gradient(const Action& action) {
  const Stage& stage = stages_.at(action.stage).stage;
  for_microbatches(action, [&](int64_t /*microbatch*/, CallSlot& slot) {
    if (stage.has_backward()) {
      stage.backward_weight({&slot.stash}, sums_.at(action.stage));
    }
  });
}

Neighbours RankPass::neighbours(int stage) {
  const CallStage& own = stages_.at(stage);
  return {own.stage, own.borders, communicator_, nullptr};
}

void RankPass::send(const Action& action) {
  if (is_in_phase(action) && stopped_) {
    neighbours(action.stage).send_failure(action);
  } else if (is_in_phase(action)) {
    CallSlot& slot = call_.slots.at({action.stage, action.first});
    neighbours(action.stage)
        .send(action,
              action.kind == ActionKind::kSendForward ? slot.outputs : slot.input_gradients);
  }
}

void RankPass::receive(const Action& action) {
  if (!is_in_phase(action)) {
    return;
  }
  CallSlot& slot = call_.slots.at({action.stage, action.first});
  const int64_t samples = call_.microbatches[action.first].samples;
  const bool arrived =
      action.kind == ActionKind::kReceiveForward
          ? neighbours(action.stage).receive_inputs(action, samples, slot.inputs)
          : neighbours(action.stage).receive_gradients(action, samples, slot.gradients);
  stopped_ = stopped_ || !arrived;
}

}  // namespace millrace::internal
