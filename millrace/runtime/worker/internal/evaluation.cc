#include "millrace/runtime/worker/internal/evaluation.h"

#include <limits>

#include "millrace/base/clock.h"

namespace millrace {

Worker::Evaluation::Lane::Lane(Evaluation& rank, const LoweredSchedule& lowered, HeldStage& own,
                               const Model& model)
    : held(&own),
      stage(own.stage.with_model(model)),
      borders(model, stage, rank.worker_.setup_.stage_of_layer),
      passes({own.index, stage, borders, lowered, lowered.microbatches_per_step}, rank,
             *rank.worker_.communicator_) {}

Worker::Evaluation::Evaluation(Worker& worker, const LoweredSchedule& lowered, const Feed& feed,
                               const Model& model, std::vector<Tensors>* outputs,
                               FailureLog* failures)
    : worker_(worker), feed_(feed), model_outputs_(outputs), failures_(failures) {
  for (const Action& action :
       lowered.ranks[static_cast<std::size_t>(worker.communicator_->rank())]) {
    if (action.kind == ActionKind::kForward) {
      runs_.insert({action.stage, action.first});
    }
  }
  for (const std::unique_ptr<HeldStage>& held : worker.stages_) {
    Lane& own = lanes_.try_emplace(held->index, *this, lowered, *held, model).first->second;
    if (held->halo != nullptr) {
      own.halo = held->halo->for_evaluation(feed);
    }
    if (held->sharded != nullptr) {
      held->sharded->begin_segment(/*layerwise=*/true);
      const int64_t replicas =
          std::ssize(lowered.stage_ranks[static_cast<std::size_t>(held->index)]) /
          lowered.parts_of(held->index);
      own.passes_left = (lowered.microbatches_per_step + replicas - 1) / replicas;
    }
    for (auto& [index, earlier] : lanes_) {
      earlier.passes.connect(own.passes);
    }
  }
}

// Every rank evaluates its stages in ascending order, so a stage's replicas can wait for each
// other.
Worker::Evaluation::Lane& Worker::Evaluation::lane(const Action& action) {
  finish_stages_before(action.stage);
  return lanes_.at(action.stage);
}

// A ZeRO-3 replica with fewer microbatches than the others still has to send them its shards.
void Worker::Evaluation::finish_stages_before(int stage) {
  for (auto& [index, own] : lanes_) {
    ShardedState* sharded = own.held->sharded.get();
    if (index < stage && sharded != nullptr && sharded->shards_weights()) {
      for (; own.passes_left > 0; --own.passes_left) {
        own.stage.skip(Pass::kForward, *sharded);
      }
      sharded->free();
    }
  }
}

LossSums Worker::Evaluation::finish() {
  finish_stages_before(std::numeric_limits<int>::max());
  return sums_;
}

void Worker::Evaluation::forward(const Action& action) {
  const double start_s = monotonic_s();
  forward_ = action;
  Lane& own = lane(action);
  HeldStage& held = *own.held;
  if (own.latest != nullptr) {
    *own.latest = {};  // its outputs have been sent
  }
  internal::Slot& slot = own.passes.begin(action.kind, action.first);
  own.latest = &slot;
  --own.passes_left;
  WholeParameters whole(held.sharded == nullptr ? &held.versions.newest_views() : nullptr, nullptr);
  PassParameters& parameters =
      held.sharded == nullptr ? static_cast<PassParameters&>(whole) : *held.sharded;
  const auto load_own = [&](LayerContext& context) { return load(own, action.first, context); };
  own.passes.forward(slot, parameters, load_own, [&](const Batch& /*batch*/, const LossSums& sums) {
    if (held.part == 0) {  // all parts see the same samples
      sums_ += sums;
      if (model_outputs_ != nullptr && own.stage.is_last()) {
        model_outputs_->at(static_cast<std::size_t>(action.first)) = slot.outputs;
      }
    }
  });
  slot.stash = {};
  own.passes.pass_outputs(slot);
  worker_.finish(action, 0, feed_.part_samples(action.first), start_s);
}

Batch Worker::Evaluation::load(Lane& own, int64_t microbatch, LayerContext& context) {
  Batch batch;
  if (own.stage.takes_data() || own.stage.is_last()) {
    batch = feed_.part(microbatch);
  }
  if (own.halo) {
    at::Tensor& rows = own.passes.slot(microbatch).inputs.front();
    rows = own.halo->extend(feed_, microbatch, rows);
  }
  context = {.training = false,
             .buffers = own.held->buffers,
             .peers = own.held->layer_peers(),
             .method_data = batch.method_data};
  feed_.extend_context(microbatch, context);
  return batch;
}

void Worker::Evaluation::log_failure(int64_t microbatch) {
  log_current_exception(failures_, microbatch, worker_.communicator_->rank(), forward_);
}

void Worker::Evaluation::send_halo(const Action& action) {
  Lane& own = lane(action);
  own.halo->send_rows(feed_, action, own.passes.slot(action.first).inputs.front());
}

void Worker::Evaluation::receive_halo(const Action& action) {
  lane(action).halo->receive(feed_, action);
}

void Worker::Evaluation::refuse(const Action& action) {
  throw Error(ErrorCode::kInternal, "an evaluation holds forwards only")
      .at_action(to_string(action));
}

}  // namespace millrace
