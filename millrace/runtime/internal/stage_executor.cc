#include "millrace/runtime/internal/stage_executor.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "millrace/runtime/internal/resumable_pass.h"
#include "millrace/runtime/internal/slot_operations.h"
#include "millrace/runtime/update/nonfinite.h"
#include "millrace/schedule/pass_order.h"

namespace millrace::internal {

StageExecutor::StageExecutor(HeldStage& held, SegmentContext& context, UpdateStrategy& update,
                             Neighbours neighbours, TiedRelay ties, BatchNormGroup batch_norm,
                             std::function<void()> before_backward)
    : held_(held),
      context_(context),
      update_(update),
      recompute_(context.setup().recompute),
      backward_follows_(context.flushes() &&
                        backward_follows_forward(context.actions(), held.index)),
      neighbours_(std::move(neighbours)),
      ties_(std::move(ties)),
      batch_norm_(std::move(batch_norm)),
      before_backward_(std::move(before_backward)),
      slots_(flight_window(context.actions())),
      scratch_buffers_(recompute_ == Recompute::kNothing ? Tensors() : held.stage.new_buffers()) {}

void StageExecutor::connect(StageExecutor& consumer) {
  if (&consumer != this && !held_.borders.to(consumer.held_.index).empty()) {
    consumers_.push_back(&consumer);
    consumer.producers_.push_back(this);
  }
}

void StageExecutor::drop_if_abandoned(Slot& slot) const {
  if (context_.is_abandoned(slot.microbatch)) {
    slot.samples = 0;
  }
}

template <typename Compute, typename Skip>
void StageExecutor::run_pass(Slot& slot, PassParameters& parameters, const Compute& compute,
                             const Skip& skip) {
  ResumablePass pass(parameters);
  if (slot.samples > 0) {
    try {
      batch_norm_.run([&] { compute(pass); });
      return;
    } catch (...) {
      context_.fail(context_.step_of(slot.microbatch));
    }
    context_.abandon(slot.microbatch);
    slot.samples = 0;
    pass.rewind();
  } else {
    batch_norm_.skip();
  }
  skip(pass);
}

int64_t StageExecutor::forward(const Action& action) {
  int64_t samples = 0;
  for (int64_t m = action.first; m <= action.last; ++m) {
    Slot& slot = slots_.at(m);
    forward_microbatch(slot, action.version);
    samples += slot.samples;
  }
  return samples;
}

int64_t StageExecutor::backward(const Action& action) {
  const bool input_only = action.kind == ActionKind::kInputGradient;
  const Pass pass = input_only ? Pass::kInputGradient : Pass::kBackward;
  PassParameters& parameters = parameters_of(pass, action.version);
  int64_t samples = 0;
  for (int64_t m = action.first; m <= action.last; ++m) {
    fetch_stored_gradients(m);
    Slot& slot = slots_.at(m);
    drop_if_abandoned(slot);
    samples += slot.samples;
    operations_before(action.kind, held_.index, slot, context_);
    if (!held_.stage.has_backward()) {
      slot.input_gradients.resize(held_.stage.inputs().size());
    } else {
      const auto compute = [&](PassParameters& own) {
        prepare_backward(slot, own);
        before_backward_();
        slot.input_gradients =
            input_only
                ? held_.stage.backward_input(slot.stash, own, slot.gradients)
                : held_.stage.backward(slot.stash, own, slot.gradients, update_.gradient_hook(m));
        slot.gradients.clear();
      };
      run_pass(slot, ties_.before_backward(m, parameters), compute,
               [&](PassParameters& own) { skip_backward(pass, own); });
      ties_.after_backward(m);
    }
    operations_after(action.kind, held_.index, slot, context_);
    if (stores_gradients()) {
      held_.halo->add_gradients(feed(), m, std::move(slot.input_gradients.front()));
    } else {
      pass_gradients(slot);
    }
    slot.computed = !input_only;
    SlotRing::release_when_done(slot, held_.borders.num_sources());
  }
  return samples;
}

int64_t StageExecutor::weight_gradient(const Action& action) {
  std::vector<Stash*> stashes;
  int64_t samples = 0;
  for (int64_t m = action.first; m <= action.last; ++m) {
    Slot& slot = slots_.at(m);
    drop_if_abandoned(slot);
    samples += slot.samples;
    operations_before(action.kind, held_.index, slot, context_);
    if (slot.samples > 0 && held_.stage.has_backward()) {
      stashes.push_back(&slot.stash);
    }
  }
  before_backward_();
  ResumablePass pass(parameters_of(Pass::kWeightGradient, action.version));
  try {
    const auto compute = [&] {
      held_.stage.backward_weight(stashes, pass, update_.gradient_hook(action.last));
    };
    if (stashes.empty()) {
      batch_norm_.skip();  // before ZeRO's collectives, which wait for the other replicas
      compute();
    } else {
      batch_norm_.run(compute);
    }
  } catch (...) {
    context_.fail(context_.step_of(action.last));
    pass.rewind();
    held_.stage.skip(Pass::kWeightGradient, pass);
  }
  for (int64_t m = action.first; m <= action.last; ++m) {
    Slot& slot = slots_.at(m);
    operations_after(action.kind, held_.index, slot, context_);
    slot.computed = true;
    SlotRing::release_when_done(slot, held_.borders.num_sources());
  }
  return samples;
}

void StageExecutor::send(const Action& action, const std::vector<PostedReceive>* group) {
  Slot& slot = slots_.at(action.first);
  const bool is_forward = action.kind == ActionKind::kSendForward;
  if (!is_forward && stores_gradients()) {
    take_stored_gradient(slot);
  }
  Tensors& tensors = is_forward ? slot.outputs : slot.input_gradients;
  // An empty microbatch produced no tensors and sends undefined ones.
  tensors.resize(is_forward ? held_.stage.outputs().size() : held_.stage.inputs().size());
  context_.is_abandoned(action.first) ? neighbours_.send_failure(action, group)
                                      : neighbours_.send(action, tensors, group);
  if (!is_forward) {
    ++slot.num_sent_back;
    SlotRing::release_when_done(slot, held_.borders.num_sources());
  }
}

void StageExecutor::receive(const Action& action) {
  if (action.kind == ActionKind::kReceiveBackward &&
      !context_.segment().schedule->lowered.sends_gradients) {
    // An acknowledgement. The microbatch's slot and samples have been released already.
    std::vector<BorderGradient> none;
    neighbours_.receive_gradients(action, 0, none);
    return;
  }
  const int64_t samples = context_.samples(held_.index, action.first);
  Slot& slot = slots_.at(action.first);
  bool succeeded = false;
  if (action.kind == ActionKind::kReceiveForward) {
    slot.inputs.resize(held_.stage.inputs().size());
    succeeded = neighbours_.receive_inputs(action, samples, slot.inputs);
  } else {
    succeeded = neighbours_.receive_gradients(action, samples, slot.gradients);
  }
  if (!succeeded) {
    context_.abandon(action.first);
  }
}

Transfer StageExecutor::send_halo(const Action& action) {
  return is_forward_halo(action.kind)
             ? held_.halo->send_rows(feed(), action, slots_.at(action.first).inputs.front())
             : held_.halo->send_gradients(feed(), action);
}

Transfer StageExecutor::receive_halo(const Action& action) {
  return held_.halo->receive(feed(), action);
}

const Feed& StageExecutor::feed() const { return *context_.segment().feed; }

void StageExecutor::take_stored_gradient(Slot& slot) {
  slot.input_gradients.front() = held_.halo->take_gradients(feed(), slot.microbatch);
}

// Gets the output gradients from a halo stage on this rank.
void StageExecutor::fetch_stored_gradients(int64_t microbatch) {
  for (StageExecutor* consumer : consumers_) {
    if (consumer->stores_gradients()) {
      Slot& slot = consumer->slots_.at(microbatch);
      consumer->take_stored_gradient(slot);
      consumer->pass_gradients(slot);
      SlotRing::release_when_done(slot, consumer->held_.borders.num_sources());
    }
  }
}

void StageExecutor::count_stash(std::unordered_map<const void*, int64_t>& bytes_by_storage) const {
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

void StageExecutor::forward_microbatch(Slot& slot, int64_t version) {
  const int64_t samples = slot.samples = context_.samples(held_.index, slot.microbatch);
  drop_if_abandoned(slot);
  operations_before(ActionKind::kForward, held_.index, slot, context_);
  const int64_t index = context_.feed_index(held_.index, slot.microbatch);
  LossSums sums;
  const auto compute = [&](PassParameters& parameters) {
    if (held_.halo != nullptr) {
      slot.inputs.front() = held_.halo->extend(feed(), slot.microbatch, slot.inputs.front());
    }
    slot.stash.keeps_inputs_only = recompute_ == Recompute::kLayer;
    slot.outputs = run_layers(slot, parameters, held_.buffers, held_.accumulators,
                              backward_follows_ && recompute_ != Recompute::kStage, sums);
    if (!batch_norm_.is_shared() || held_.replica == 0) {  // whose microbatch is never empty
      held_.buffer_samples += slot.samples;
    }
    if (samples == 1 && held_.stage.model().converted != nullptr) {
      check_variances(slot.microbatch);
    }
    if (held_.stage.is_last()) {
      slot.outputs.clear();  // the model's output has no consumer
      if (slot.stash.loss.defined()) {
        read_loss_later(slot, index, std::exchange(sums, LossSums{}));
      } else {
        note_loss(slot.microbatch, index, sums, nullptr);
      }
    }
  };
  PassParameters& weights =
      ties_.before_forward(slot.microbatch, version, parameters_of(Pass::kForward, version));
  run_pass(slot, weights, compute, [&](PassParameters& parameters) {
    held_.stage.skip(Pass::kForward, parameters);
    sums = {.loss = std::nan(""), .samples = samples};
  });
  update_idle_buffers(slot.microbatch);
  if (recompute_ == Recompute::kStage && held_.stage.has_backward()) {
    slot.stash = Stash{};
    for (std::size_t i = 0; i < slot.inputs.size(); ++i) {
      if (held_.stage.inputs()[i].producer == kModelInput) {
        slot.inputs[i].reset();  // reloaded for the recomputation
      }
    }
  } else {
    slot.inputs.clear();
  }
  operations_after(ActionKind::kForward, held_.index, slot, context_);
  pass_outputs(slot);
  report_loss(index, sums);
}

// A small batch leaves the last replicas without samples. They get the running statistics here.
void StageExecutor::update_idle_buffers(int64_t microbatch) {
  const int64_t parts = context_.segment().schedule->lowered.microbatches_per_step;
  const int64_t last = (context_.step_of(microbatch) + 1) * parts - 1;
  if (batch_norm_.is_shared() && context_.samples(held_.index, last) == 0) {
    held_.average_buffers();
  }
}

void StageExecutor::check_variances(int64_t microbatch) {
  const at::Tensor variances = running_variances(held_);
  if (!variances.defined() || variances.is_cpu()) {
    check_single_sample(held_, variances);
    return;
  }
  context_.read_later(variances, [this, microbatch](const at::Tensor& host) {
    try {
      check_single_sample(held_, host);
    } catch (const Error&) {
      context_.fail(context_.step_of(microbatch));
    }
  });
}

// The step's passes may have run by then, so a failure no longer abandons them.
void StageExecutor::read_loss_later(Slot& slot, int64_t index, const LossSums& counts) {
  const int64_t microbatch = slot.microbatch;
  const Batch batch = std::exchange(slot.batch, Batch());
  context_.read_later(slot.stash.loss,
                      [this, microbatch, index, counts, batch](const at::Tensor& host) {
                        LossSums sums = counts;
                        sums.loss = host.item<double>();
                        try {
                          note_loss(microbatch, index, sums, &batch);
                        } catch (const Error&) {
                          context_.fail(context_.step_of(microbatch));
                        }
                        report_loss(index, sums);
                      });
}

void StageExecutor::report_loss(int64_t index, const LossSums& sums) {
  if (held_.stage.is_last() && sums.samples > 0 && held_.part == 0) {
    context_.segment().board->report(context_.step_of(index), held_.replica, sums);
  }
}

void StageExecutor::note_loss(int64_t microbatch, int64_t index, const LossSums& sums,
                              const Batch* batch) {
  const Model& model = held_.stage.model();
  if (std::isnan(sums.loss) && model.converted != nullptr &&
      has_no_targets(model, batch != nullptr ? *batch : feed().part(index))) {
    if (held_.part == 0) {
      context_.segment().board->report_no_targets(context_.step_of(index));
    }
  } else if (sums.samples > 0) {
    context_.note_loss(microbatch, sums.loss);
    update_.add_loss(sums);
  }
}

// Loads the batch if the stage needs it and runs the forward pass of the stage's layers.
Tensors StageExecutor::run_layers(Slot& slot, PassParameters& parameters, at::TensorList buffers,
                                  at::TensorList accumulators, bool backward_follows,
                                  LossSums& sums) {
  const Stage& stage = held_.stage;
  const int64_t index = context_.feed_index(held_.index, slot.microbatch);
  const Batch batch = context_.load(stage, index);
  stage.set_data(batch, slot.inputs);
  LayerContext layer_context{.training = true,
                             .seed = context_.setup().seed,
                             .step = context_.segment().first_step + context_.step_of(index),
                             .first_place = feed().first_place(index),
                             .buffers = buffers,
                             .accumulators = accumulators,
                             .peers = held_.layer_peers(),
                             .backward_follows = backward_follows,
                             .blocks = batch.blocks};
  feed().extend_context(index, layer_context);
  slot.stash.defers_loss = true;
  Tensors outputs =
      stage.forward(layer_context, slot.inputs, parameters, batch.target, slot.stash, sums);
  if (slot.stash.loss.defined()) {
    slot.batch = batch;
  }
  return outputs;
}

PassParameters& StageExecutor::parameters_of(Pass pass, int64_t version) {
  if (held_.sharded != nullptr) {
    return *held_.sharded;
  }
  const WeightViews* weights = nullptr;
  if (pass != Pass::kWeightGradient) {
    weights = pass == Pass::kForward ? &held_.versions.read(version) : &backward_weights(version);
  }
  whole_ = WholeParameters(weights, &held_.gradient_views);
  return whole_;
}

// A replica with an empty microbatch still takes part in the collectives of the others' passes.
void StageExecutor::skip_backward(Pass pass, PassParameters& parameters) {
  if (recompute_ == Recompute::kStage) {
    held_.stage.skip(Pass::kForward, parameters);
  }
  held_.stage.skip(pass, parameters);
}

// The weights for a backward pass: `version`, or, if the policy mixes versions, a weighted mean
// of that version and the newest.
const WeightViews& StageExecutor::backward_weights(int64_t version) {
  const PolicyEntry& policy = context_.policy();
  WeightVersions& versions = held_.versions;
  const int64_t staleness = versions.newest_version() - version;
  if (policy.stale_share == nullptr || staleness == 0) {
    return versions.read(version);
  }
  const double stale_share =
      policy.stale_share(with_defaults(context_.setup().policy_options, policy.options), staleness);
  if (stale_share == 0) {
    return versions.newest_views();
  }
  if (stale_share == 1) {
    return versions.read(version);
  }
  if (!blended_.defined()) {
    blended_ = held_.stage.new_flat();
    blended_views_ = held_.stage.views(blended_);
  }
  if (const std::pair mixed(version, versions.newest_version()); mixed != blended_versions_) {
    blended_.copy_(versions.newest())
        .mul_(1 - stale_share)
        .add_(versions.flat(version), stale_share);
    blended_versions_ = mixed;
  }
  return blended_views_;
}

// Sets up activation checkpointing, scales the loss and orders the output gradients.
// Recomputation writes to scratch buffers because the original forward pass has already updated
// the real ones.
void StageExecutor::prepare_backward(Slot& slot, PassParameters& parameters) {
  if (recompute_ == Recompute::kStage) {
    LossSums ignored;
    run_layers(slot, parameters, scratch_buffers_, {}, backward_follows_, ignored);
    slot.inputs.clear();
  } else if (recompute_ == Recompute::kLayer) {
    slot.stash.context.buffers = scratch_buffers_;
  }
  if (const double factor = context_.backward_factor(); factor != 1) {
    for (at::Tensor& gradient : slot.stash.loss_gradients) {
      gradient = gradient.defined() ? gradient.mul(factor) : gradient;
    }
  }
  if (!consumers_.empty()) {
    // Local gradients arrive before received ones. Summing in consumer order makes the result
    // independent of stage placement.
    std::stable_sort(
        slot.gradients.begin(), slot.gradients.end(),
        [](const BorderGradient& a, const BorderGradient& b) { return a.consumer < b.consumer; });
  }
}

// Passes outputs to consumers on this rank, and drops them if no other rank needs them.
void StageExecutor::pass_outputs(Slot& slot) {
  bool passed = false;
  for (StageExecutor* consumer : consumers_) {
    if (!context_.runs(consumer->held_.index, slot.microbatch)) {
      continue;
    }
    Slot& target = consumer->slots_.at(slot.microbatch);
    const std::vector<int>& outputs = held_.borders.to(consumer->held_.index);
    const std::vector<int>& inputs = consumer->held_.borders.from(held_.index);
    target.inputs.resize(consumer->held_.stage.inputs().size());
    for (std::size_t k = 0; k < inputs.size() && slot.samples > 0; ++k) {
      target.inputs[static_cast<std::size_t>(inputs[k])] =
          slot.outputs[static_cast<std::size_t>(outputs[k])];
    }
    passed = true;
  }
  if (!passed) {
    return;
  }
  for (int stage = 0; stage < held_.borders.num_stages(); ++stage) {
    if (!held_.borders.to(stage).empty() && !context_.runs(stage, slot.microbatch)) {
      return;
    }
  }
  slot.outputs.clear();
}

// Passes input gradients to producers on this rank.
void StageExecutor::pass_gradients(Slot& slot) {
  for (StageExecutor* producer : producers_) {
    if (!context_.runs(producer->held_.index, slot.microbatch)) {
      continue;
    }
    Slot& target = producer->slots_.at(slot.microbatch);
    const std::vector<int>& inputs = held_.borders.from(producer->held_.index);
    const std::vector<int>& outputs = producer->held_.borders.to(held_.index);
    for (std::size_t k = 0; k < inputs.size() && slot.samples > 0; ++k) {
      at::Tensor& gradient = slot.input_gradients[static_cast<std::size_t>(inputs[k])];
      if (gradient.defined()) {
        target.gradients.push_back({outputs[k], held_.index, std::move(gradient)});
      }
    }
    ++slot.num_sent_back;
  }
}

}  // namespace millrace::internal
