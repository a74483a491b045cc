#include "millrace/runtime/internal/evaluation.h"

#include <limits>

#include "millrace/base/clock.h"
#include "millrace/runtime/internal/resumable_pass.h"

namespace millrace {

Worker::Evaluation::Lane::Lane(const Worker& worker, HeldStage& own, const Model& model)
    : held(&own),
      stage(own.stage.with_model(model)),
      borders(model, stage, worker.setup_.stage_of_layer),
      neighbours(stage, borders, *worker.communicator_, nullptr) {}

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
    Lane& own = lanes_.try_emplace(held->index, worker, *held, model).first->second;
    own.neighbours.set_routes(send_routes(lowered, worker.communicator_->rank()));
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

Tensors& Worker::Evaluation::inputs(int stage, int64_t microbatch) {
  Tensors& found = inputs_[{stage, microbatch}];
  found.resize(lanes_.at(stage).stage.inputs().size());
  return found;
}

void Worker::Evaluation::forward(const Action& action) {
  const double start_s = monotonic_s();
  Lane& own = lane(action);
  const Stage& stage = own.stage;
  const int64_t samples = feed_.part_samples(action.first);
  own.outputs.assign(stage.outputs().size(), at::Tensor());
  Tensors taken = std::move(inputs(action.stage, action.first));
  inputs_.erase({action.stage, action.first});
  if (samples > 0) {
    --own.passes_left;
    HeldStage& held = *own.held;
    WholeParameters whole(held.sharded == nullptr ? &held.versions.newest_views() : nullptr,
                          nullptr);
    PassParameters& parameters =
        held.sharded == nullptr ? static_cast<PassParameters&>(whole) : *held.sharded;
    internal::ResumablePass pass(parameters);
    try {
      if (!failed_) {
        run_layers(own, action.first, taken, pass);
      }
    } catch (...) {
      log_current_exception(failures_, action.first, worker_.communicator_->rank(), action);
      failed_ = true;
    }
    if (failed_) {
      pass.rewind();
      stage.skip(Pass::kForward, pass);
    }
  }
  // To stages that this rank runs on the microbatch; the others are sent it.
  for (auto& [index, user] : lanes_) {
    const std::vector<int>& made = own.borders.to(index);
    const bool here = runs_.contains({index, action.first});
    for (std::size_t k = 0; here && k < made.size(); ++k) {
      const auto input = static_cast<std::size_t>(user.borders.from(action.stage)[k]);
      inputs(index, action.first)[input] = own.outputs[static_cast<std::size_t>(made[k])];
    }
  }
  worker_.finish(action, 0, samples, start_s);
}

void Worker::Evaluation::run_layers(Lane& own, int64_t microbatch, Tensors& taken,
                                    PassParameters& parameters) {
  const Stage& stage = own.stage;
  Batch batch;
  if (stage.takes_data() || stage.is_last()) {
    batch = feed_.part(microbatch);
  }
  stage.set_data(batch, taken);
  if (own.halo) {
    taken.front() = own.halo->extend(feed_, microbatch, taken.front());
  }
  Stash stash;
  LossSums sums;
  LayerContext context{.training = false,
                       .buffers = own.held->buffers,
                       .peers = own.held->layer_peers(),
                       .blocks = batch.blocks};
  feed_.extend_context(microbatch, context);
  own.outputs = stage.forward(context, taken, parameters, batch.target, stash, sums);
  if (own.held->part == 0) {  // all parts see the same samples
    sums_ += sums;
    if (model_outputs_ != nullptr && stage.is_last()) {
      model_outputs_->at(static_cast<std::size_t>(microbatch)) = own.outputs;
    }
  }
}

void Worker::Evaluation::send(const Action& action) {
  Lane& own = lane(action);
  failed_ ? own.neighbours.send_failure(action) : own.neighbours.send(action, own.outputs);
}

void Worker::Evaluation::receive(const Action& action) {
  failed_ |= !lane(action).neighbours.receive_inputs(action, feed_.part_samples(action.first),
                                                     inputs(action.stage, action.first));
}

void Worker::Evaluation::send_halo(const Action& action) {
  lane(action).halo->send_rows(feed_, action, inputs(action.stage, action.first).front());
}

void Worker::Evaluation::receive_halo(const Action& action) {
  lane(action).halo->receive(feed_, action);
}

void Worker::Evaluation::refuse(const Action& action) {
  throw Error(ErrorCode::kInternal, "an evaluation holds forwards only")
      .at_action(to_string(action));
}

}  // namespace millrace
