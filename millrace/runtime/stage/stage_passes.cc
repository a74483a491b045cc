#include "millrace/runtime/stage/stage_passes.h"

#include <algorithm>
#include <utility>

#include "millrace/model/ops/row_packing.h"
#include "millrace/runtime/stage/internal/resumable_pass.h"

namespace millrace {

StagePasses::StagePasses(const StagePassesSetup& setup, RankMicrobatches& rank,
                         Communicator& communicator)
    : index_(setup.index),
      stage_(setup.stage),
      borders_(setup.borders),
      recompute_(setup.recompute),
      reserve_(setup.reserve),
      sends_gradients_(setup.schedule.sends_gradients),
      rank_(rank),
      neighbours_(stage_, borders_, communicator, setup.recorder, setup.codecs),
      batch_norm_(communicator, setup.batch_norm_ranks, index_, setup.batch_norm_rounds),
      slots_(setup.window),
      scratch_buffers_(recompute_ == Recompute::kNothing ? Tensors() : stage_.new_buffers()) {
  neighbours_.send_distinct_rows(setup.sends_distinct_rows);
  neighbours_.set_routes(send_routes(setup.schedule, communicator.rank()));
}

bool StagePasses::connect(StagePasses& consumer) {
  if (&consumer == this || borders_.to(consumer.index_).empty()) {
    return false;
  }
  consumers_.push_back(&consumer);
  consumer.producers_.push_back(this);
  return true;
}

StagePasses::Slot& StagePasses::begin(ActionKind pass, int64_t microbatch) {
  Slot& slot = slots_.at(microbatch);
  if (rank_.is_abandoned(microbatch)) {
    slot.samples = 0;
  } else if (pass == ActionKind::kForward) {
    slot.samples = rank_.samples(index_, microbatch);
  }
  return slot;
}

// Returns whether `compute` has succeeded. If not, the slot has no samples, and the pass has still
// entered and left every layer, because under ZeRO the other replicas wait for that.
bool StagePasses::compute_or_skip(Pass pass, Slot& slot, PassParameters& parameters,
                                  c10::function_ref<void(PassParameters&)> compute) {
  internal::ResumablePass resumable(parameters);
  if (slot.samples > 0) {
    try {
      batch_norm_.run([&] { compute(resumable); });
      return true;
    } catch (...) {
      rank_.log_failure(slot.microbatch);
    }
    rank_.abandon(slot.microbatch);
    slot.samples = 0;
    resumable.rewind();
  } else {
    batch_norm_.skip();
  }
  if (pass != Pass::kForward && recompute_ == Recompute::kStage) {
    stage_.skip(Pass::kForward, resumable);
  }
  stage_.skip(pass, resumable);
  return false;
}

Tensors StagePasses::run_layers(Slot& slot, const Batch& batch, const LayerContext& context,
                                PassParameters& parameters, LossSums& sums) {
  stage_.set_data(batch, slot.inputs);
  slot.stash.keeps_inputs_only = recompute_ == Recompute::kLayer;
  // Without another microbatch in flight, dropping the last layer's activations lowers no peak.
  slot.stash.keeps_last_layer =
      stage_.is_last() && (context.backward_follows || slots_.window() == 1);
  slot.stash.reserve = reserve_;
  slot.stash.defers_loss = true;
  const ZerosInDeadRows zeros(neighbours_.has_codecs());
  return stage_.forward(context, slot.inputs, parameters, batch.target, slot.stash, sums);
}

bool StagePasses::forward(Slot& slot, PassParameters& parameters, Load load, AfterForward after) {
  const bool computed = compute_or_skip(Pass::kForward, slot, parameters, [&](PassParameters& own) {
    LayerContext context;
    const Batch batch = load(context);
    context.backward_follows = context.backward_follows && recompute_ != Recompute::kStage;
    LossSums sums;
    slot.outputs = run_layers(slot, batch, context, own, sums);
    after(batch, sums);
  });
  if (stage_.is_last()) {
    slot.outputs.clear();  // no stage consumes the model's outputs
  }
  if (recompute_ == Recompute::kStage && stage_.has_backward()) {
    slot.stash = Stash{};
    for (std::size_t i = 0; i < slot.inputs.size(); ++i) {
      if (stage_.inputs()[i].producer == kModelInput) {
        slot.inputs[i].reset();  // reloaded for the recomputation
      }
    }
  } else {
    slot.inputs.clear();
  }
  return computed;
}

// Recomputes the stage's activations, or lets the backward pass recompute each layer's. Both write
// to scratch buffers, because the original forward pass has already updated the real ones.
void StagePasses::restore_stash(Slot& slot, PassParameters& parameters, Load reload) {
  if (recompute_ == Recompute::kStage) {
    LayerContext context;
    const Batch batch = reload(context);
    context.buffers = scratch_buffers_;
    context.accumulators = {};
    LossSums ignored;
    run_layers(slot, batch, context, parameters, ignored);
    slot.inputs.clear();
  } else if (recompute_ == Recompute::kLayer) {
    slot.stash.context.buffers = scratch_buffers_;
  }
}

void StagePasses::backward(ActionKind pass, Slot& slot, PassParameters& parameters, Load reload,
                           BeforeGradients before) {
  if (!stage_.has_backward()) {
    slot.input_gradients.resize(stage_.inputs().size());
    return;
  }
  if (!consumers_.empty()) {
    // Local gradients arrive before received ones. Summing in consumer order makes the result
    // independent of stage placement.
    std::ranges::stable_sort(slot.gradients, {}, &BorderGradient::consumer);
  }
  const bool is_whole = pass == ActionKind::kBackward;
  const auto compute = [&](PassParameters& own) {
    restore_stash(slot, own, reload);
    const LayerDone done = before();
    slot.input_gradients = is_whole ? stage_.backward(slot.stash, own, slot.gradients, done)
                                    : stage_.backward_input(slot.stash, own, slot.gradients);
    slot.gradients.clear();
  };
  compute_or_skip(is_whole ? Pass::kBackward : Pass::kInputGradient, slot, parameters, compute);
}

void StagePasses::weight_gradient(c10::ArrayRef<Slot*> slots, PassParameters& parameters,
                                  BeforeGradients before) {
  std::vector<Stash*> stashes;
  for (Slot* slot : slots) {
    if (slot->samples > 0 && stage_.has_backward()) {
      stashes.push_back(&slot->stash);
    }
  }
  internal::ResumablePass resumable(parameters);
  try {
    if (stashes.empty()) {
      batch_norm_.skip();  // before ZeRO's collectives, which wait for the other replicas
      const LayerDone done = before();
      done ? stage_.backward_weight({}, resumable, done)
           : stage_.skip(Pass::kWeightGradient, resumable);
    } else {
      batch_norm_.run([&] { stage_.backward_weight(stashes, resumable, before()); });
    }
  } catch (...) {
    rank_.log_failure(slots.back()->microbatch);
    resumable.rewind();
    stage_.skip(Pass::kWeightGradient, resumable);
  }
}

// Also drops the outputs, unless a stage on another rank needs them.
void StagePasses::pass_outputs(Slot& slot) {
  for (StagePasses* consumer : consumers_) {
    if (!rank_.runs(consumer->index_, slot.microbatch)) {
      continue;
    }
    Slot& target = consumer->slots_.at(slot.microbatch);
    const std::vector<int>& outputs = borders_.to(consumer->index_);
    const std::vector<int>& inputs = consumer->borders_.from(index_);
    target.inputs.resize(consumer->stage_.inputs().size());
    for (std::size_t k = 0; k < inputs.size() && slot.samples > 0; ++k) {
      target.inputs[static_cast<std::size_t>(inputs[k])] =
          slot.outputs[static_cast<std::size_t>(outputs[k])];
    }
  }
  for (int stage = 0; stage < borders_.num_stages(); ++stage) {
    if (!borders_.to(stage).empty() && !rank_.runs(stage, slot.microbatch)) {
      return;
    }
  }
  slot.outputs.clear();
}

void StagePasses::pass_gradients(Slot& slot) {
  for (StagePasses* producer : producers_) {
    if (!rank_.runs(producer->index_, slot.microbatch)) {
      continue;
    }
    Slot& target = producer->slots_.at(slot.microbatch);
    const std::vector<int>& inputs = borders_.from(producer->index_);
    const std::vector<int>& outputs = producer->borders_.to(index_);
    for (std::size_t k = 0; k < inputs.size() && slot.samples > 0; ++k) {
      at::Tensor& gradient = slot.input_gradients[static_cast<std::size_t>(inputs[k])];
      if (gradient.defined()) {
        target.gradients.push_back({outputs[k], index_, std::move(gradient)});
      }
    }
    ++slot.num_sent_back;
  }
}

void StagePasses::end(ActionKind pass, Slot& slot) {
  slot.computed = pass != ActionKind::kInputGradient;
  release_if_done(slot);
}

void StagePasses::release_if_done(Slot& slot) const {
  if (slot.computed && slot.num_sent_back == borders_.num_sources()) {
    slot = Slot{};
  }
}

void StagePasses::send(const Action& action, const std::vector<PostedReceive>* group) {
  Slot& slot = slots_.at(action.first);
  const bool is_forward = action.kind == ActionKind::kSendForward;
  Tensors& tensors = is_forward ? slot.outputs : slot.input_gradients;
  // An empty microbatch produced no tensors and sends undefined ones.
  tensors.resize(is_forward ? stage_.outputs().size() : stage_.inputs().size());
  rank_.is_abandoned(action.first) ? neighbours_.send_failure(action, group)
                                   : neighbours_.send(action, tensors, group);
  if (!is_forward) {
    ++slot.num_sent_back;
    release_if_done(slot);
  }
}

void StagePasses::receive(const Action& action) {
  if (action.kind == ActionKind::kReceiveBackward && !sends_gradients_) {
    // An acknowledgement. The microbatch's slot and samples have been released already.
    std::vector<BorderGradient> none;
    neighbours_.receive_gradients(action, 0, none);
    return;
  }
  const int64_t samples = rank_.samples(index_, action.first);
  Slot& slot = slots_.at(action.first);
  bool succeeded = false;
  if (action.kind == ActionKind::kReceiveForward) {
    slot.inputs.resize(stage_.inputs().size());
    succeeded = neighbours_.receive_inputs(action, samples, slot.inputs);
  } else {
    succeeded = neighbours_.receive_gradients(action, samples, slot.gradients);
  }
  if (!succeeded) {
    rank_.abandon(action.first);
  }
}

void StagePasses::count_stash(std::unordered_map<const void*, int64_t>& bytes_by_storage) const {
  const auto count = [&bytes_by_storage](const at::Tensor& tensor) {
    if (tensor.defined()) {
      int64_t& bytes = bytes_by_storage[tensor.storage().data()];
      bytes = std::max(bytes, static_cast<int64_t>(tensor.nbytes()));
    }
  };
  slots_.visit([&](const Slot& slot) {
    std::ranges::for_each(slot.stash.loss_gradients, count);
    for (const std::vector<Tensors>* layers : {&slot.stash.saved, &slot.stash.kept}) {
      for (const Tensors& tensors : *layers) {
        std::for_each(tensors.begin(), tensors.end(), count);
      }
    }
    if (recompute_ == Recompute::kStage) {
      std::for_each(slot.inputs.begin(), slot.inputs.end(), count);
    }
  });
}

}  // namespace millrace
