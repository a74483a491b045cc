#include "millrace/runtime/worker/internal/stage_executor.h"

#include <cmath>
#include <utility>

#include "millrace/planning/schedule/pass_order.h"
#include "millrace/runtime/worker/internal/slot_operations.h"
#include "millrace/runtime/worker/update/nonfinite.h"

namespace millrace::internal {

StageExecutor::StageExecutor(HeldStage& held, SegmentContext& context, UpdateStrategy& update,
                             const StagePassesSetup& passes, Communicator& communicator,
                             std::function<void()> before_backward)
    : held_(held),
      context_(context),
      update_(update),
      backward_follows_(context.flushes() &&
                        backward_follows_forward(context.actions(), held.index)),
      passes_(passes, context, communicator),
      ties_(held, context, communicator),
      before_backward_(std::move(before_backward)) {}

void StageExecutor::connect(StageExecutor& consumer) {
  if (passes_.connect(consumer.passes_) && consumer.stores_gradients()) {
    halo_consumers_.push_back(&consumer);
  }
}

int64_t StageExecutor::forward(const Action& action) {
  int64_t samples = 0;
  for (int64_t m = action.first; m <= action.last; ++m) {
    Slot& slot = passes_.begin(action.kind, m);
    forward_microbatch(slot, action.version);
    samples += slot.samples;
  }
  return samples;
}

int64_t StageExecutor::backward(const Action& action) {
  const bool input_only = action.kind == ActionKind::kInputGradient;
  PassParameters& parameters =
      parameters_of(input_only ? Pass::kInputGradient : Pass::kBackward, action.version);
  int64_t samples = 0;
  for (int64_t m = action.first; m <= action.last; ++m) {
    fetch_stored_gradients(m);
    Slot& slot = passes_.begin(action.kind, m);
    samples += slot.samples;
    operations_before(action.kind, held_.index, slot, context_);
    const auto reload = [&](LayerContext& layer_context) { return load(m, layer_context); };
    passes_.backward(action.kind, slot, ties_.before_backward(m, parameters), reload, [&] {
      scale_loss_gradients(slot.stash);
      before_backward_();
      return input_only ? LayerDone() : update_.gradient_hook(m);
    });
    ties_.after_backward(m);
    operations_after(action.kind, held_.index, slot, context_);
    if (stores_gradients()) {
      held_.halo->add_gradients(feed(), m, std::move(slot.input_gradients.front()));
    } else {
      passes_.pass_gradients(slot);
    }
    passes_.end(action.kind, slot);
  }
  return samples;
}

int64_t StageExecutor::weight_gradient(const Action& action) {
  std::vector<Slot*> slots;
  int64_t samples = 0;
  for (int64_t m = action.first; m <= action.last; ++m) {
    Slot& slot = *slots.emplace_back(&passes_.begin(action.kind, m));
    samples += slot.samples;
    operations_before(action.kind, held_.index, slot, context_);
  }
  before_backward_();
  passes_.weight_gradient(slots, parameters_of(Pass::kWeightGradient, action.version),
                          [&] { return update_.gradient_hook(action.last); });
  for (Slot* slot : slots) {
    operations_after(action.kind, held_.index, *slot, context_);
    passes_.end(action.kind, *slot);
  }
  return samples;
}

void StageExecutor::send(const Action& action, const std::vector<PostedReceive>* group) {
  if (action.kind == ActionKind::kSendBackward && stores_gradients()) {
    take_stored_gradient(passes_.slot(action.first));
  }
  passes_.send(action, group);
}

Transfer StageExecutor::send_halo(const Action& action) {
  return is_forward_halo(action.kind)
             ? held_.halo->send_rows(feed(), action, passes_.slot(action.first).inputs.front())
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
  for (StageExecutor* consumer : halo_consumers_) {
    Slot& slot = consumer->passes_.slot(microbatch);
    consumer->take_stored_gradient(slot);
    consumer->passes_.pass_gradients(slot);
    consumer->passes_.release_if_done(slot);
  }
}

void StageExecutor::forward_microbatch(Slot& slot, int64_t version) {
  const int64_t microbatch = slot.microbatch;
  operations_before(ActionKind::kForward, held_.index, slot, context_);
  const int64_t index = context_.feed_index(held_.index, microbatch);
  const auto extend_and_load = [&](LayerContext& layer_context) {
    if (held_.halo != nullptr) {
      slot.inputs.front() = held_.halo->extend(feed(), microbatch, slot.inputs.front());
    }
    return load(microbatch, layer_context);
  };
  LossSums reported;
  const auto note_results = [&](const Batch& batch, const LossSums& sums) {
    if (!passes_.shares_batch_norm() || held_.replica == 0) {  // whose microbatch is never empty
      held_.buffer_samples += slot.samples;
    }
    if (slot.samples == 1 && held_.stage.model().converted != nullptr) {
      check_variances(microbatch);
    }
    if (slot.stash.loss.defined()) {
      read_loss_later(slot, index, batch, sums);
    } else if (held_.stage.is_last()) {
      note_loss(microbatch, index, sums, nullptr);
      reported = sums;
    }
  };
  PassParameters& weights =
      ties_.before_forward(microbatch, version, parameters_of(Pass::kForward, version));
  if (!passes_.forward(slot, weights, extend_and_load, note_results)) {
    reported = {.loss = std::nan(""), .samples = context_.samples(held_.index, microbatch)};
  }
  update_idle_buffers(microbatch);
  operations_after(ActionKind::kForward, held_.index, slot, context_);
  passes_.pass_outputs(slot);
  report_loss(index, reported);
}

// A small batch leaves the last replicas without samples. They get the running statistics here.
void StageExecutor::update_idle_buffers(int64_t microbatch) {
  const int64_t parts = context_.segment().schedule->lowered.microbatches_per_step;
  const int64_t last = (context_.step_of(microbatch) + 1) * parts - 1;
  if (passes_.shares_batch_norm() && context_.samples(held_.index, last) == 0) {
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
      context_.log_failure(microbatch);
    }
  });
}

// The step's passes may have run by then, so a failure no longer abandons them.
void StageExecutor::read_loss_later(const Slot& slot, int64_t index, const Batch& batch,
                                    const LossSums& counts) {
  const int64_t microbatch = slot.microbatch;
  context_.read_later(slot.stash.loss,
                      [this, microbatch, index, counts, batch](const at::Tensor& host) {
                        LossSums sums = counts;
                        sums.loss = host.item<double>();
                        try {
                          note_loss(microbatch, index, sums, &batch);
                        } catch (const Error&) {
                          context_.log_failure(microbatch);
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

// Returns an empty batch if the stage needs none.
Batch StageExecutor::load(int64_t microbatch, LayerContext& layer_context) {
  const int64_t index = context_.feed_index(held_.index, microbatch);
  Batch batch = context_.load(held_.stage, index);
  layer_context = {.training = true,
                   .seed = context_.setup().seed,
                   .step = context_.segment().first_step + context_.step_of(index),
                   .first_place = feed().first_place(index),
                   .buffers = held_.buffers,
                   .accumulators = held_.accumulators,
                   .peers = held_.layer_peers(),
                   .backward_follows = backward_follows_,
                   .method_data = batch.method_data};
  feed().extend_context(index, layer_context);
  return batch;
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

void StageExecutor::scale_loss_gradients(Stash& stash) const {
  if (const double factor = context_.backward_factor(); factor != 1) {
    for (at::Tensor& gradient : stash.loss_gradients) {
      gradient = gradient.defined() ? gradient.mul(factor) : gradient;
    }
  }
}

}  // namespace millrace::internal
