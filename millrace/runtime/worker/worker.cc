#include "millrace/runtime/worker/worker.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "millrace/model/device.h"
#include "millrace/planning/schedule/policy.h"
#include "millrace/runtime/worker/internal/evaluation.h"
#include "millrace/runtime/worker/internal/training.h"

namespace millrace {
namespace {

std::vector<int> numbers_of(const std::vector<StageSetup>& stages) {
  std::vector<int> numbers;
  for (const StageSetup& stage : stages) {
    numbers.push_back(stage.stage);
  }
  return numbers;
}

}  // namespace

StepSettings step_settings(const TrainSegment& segment, int64_t step, double base_lr) {
  const StepOverrides overrides =
      segment.pause != nullptr ? segment.pause->overrides(step) : segment.overrides;
  StepSettings settings{segment.lr->at(segment.first_step + step),
                        overrides.groups.empty() ? segment.feed->groups(step) : overrides.groups};
  const double scale = settings.lr / base_lr;
  if (overrides.lr) {
    settings.lr = *overrides.lr * scale;
  }
  for (OptimizerSettings& group : settings.groups) {
    if (group.lr) {
      *group.lr *= scale;
    }
  }
  if (!settings.groups.empty()) {
    settings.lr = settings.groups.front().lr.value_or(settings.lr);
  }
  return settings;
}

bool needs_gradient_norm(const TrainConfig& config) {
  return config.clip_norm.has_value() || skips_nonfinite(config);
}

bool skips_nonfinite(const TrainConfig& config) {
  return config.on_nonfinite == "skip" || config.scales_loss();
}

bool skips_update(const TrainConfig& config, double gradient_norm) {
  return !std::isfinite(gradient_norm) && skips_nonfinite(config);
}

Worker::Worker(const WorkerSetup& setup, Communicator& communicator)
    : setup_(setup),
      communicator_(&communicator),
      ties_(setup, communicator),
      recorder_(communicator.rank(), numbers_of(setup.stages), setup.trace_origin_s,
                setup.max_trace_events) {
  for (const StageSetup& stage : setup_.stages) {
    stages_.push_back(std::make_unique<HeldStage>(setup_, stage, communicator));
  }
  if ((needs_gradient_norm(setup.train) || setup.recovers) && setup.used_ranks.size() > 1) {
    norm_group_ = communicator.group(setup.used_ranks);
  }
}

Worker::~Worker() = default;

void Worker::note_memory() {
  MemoryUse now;
  for (const std::unique_ptr<HeldStage>& held : stages_) {
    const MemoryUse use = held->memory();
    now.weight_bytes += use.weight_bytes;
    now.gradient_bytes += use.gradient_bytes;
    now.optimizer_bytes += use.optimizer_bytes;
  }
  peak_memory_.weight_bytes = std::max(peak_memory_.weight_bytes, now.weight_bytes);
  peak_memory_.gradient_bytes = std::max(peak_memory_.gradient_bytes, now.gradient_bytes);
  peak_memory_.optimizer_bytes = std::max(peak_memory_.optimizer_bytes, now.optimizer_bytes);
}

int64_t Worker::train(const TrainSegment& segment) {
  const int rank = communicator_->rank();
  const LoweredSchedule& lowered = segment.schedule->lowered;
  if (!setup_.device) {
    recorder_.begin_device_timing(setup_.computes_on);
  }
  for (const std::unique_ptr<HeldStage>& held : stages_) {
    if (std::exchange(held->keeps_gradient, segment.keeps_gradients)) {
      held->gradient.zero_();
    }
    held->versions.start(lowered.ranks.at(static_cast<std::size_t>(rank)), held->index,
                         segment.schedule->steady.versions[static_cast<std::size_t>(held->index)],
                         aggregated_versions(lowered.policy, lowered.num_stages, held->index),
                         extrapolated_updates(lowered, held->index));
  }
  Training handler(*this, segment);
  handler.begin();
  // At most: a replica that does all the others' parts, too.
  const int64_t most_steps =
      segment.dealer == nullptr
          ? segment.num_steps
          : segment.num_steps * static_cast<int64_t>(setup_.stages.front().replicas.size());
  const int64_t steps = interpret(*segment.schedule, rank, most_steps, handler);
  handler.finish();
  note_memory();
  return handler.rejected_step() ? steps - 1 : steps;
}

LossSums Worker::evaluate(const LoweredSchedule& lowered, const Feed& feed, const Model& model,
                          std::vector<Tensors>* outputs, FailureLog* failures) {
  Evaluation handler(*this, lowered, feed, model, outputs, failures);
  interpret(lowered, communicator_->rank(), 1, handler);
  return handler.finish();
}

void Worker::restart_rules() {
  for (std::size_t i = 0; i < stages_.size(); ++i) {
    HeldStage& held = *stages_[i];
    if (const at::Tensor consensus = held.settled(); consensus.defined()) {
      held.versions.newest().copy_(consensus);
    }
    if (held.exchange != nullptr) {
      held.start_exchange(setup_, setup_.stages[i], *communicator_);
    }
  }
}

void Worker::finish(const Action& action, int64_t step, int64_t samples, double start_s) const {
  if (setup_.device) {
    synchronize(setup_.computes_on);
    setup_.device->finish(action, step, samples, start_s);
  }
}

HeldStage& Worker::held(int stage) {
  return const_cast<HeldStage&>(std::as_const(*this).held(stage));
}

const HeldStage& Worker::held(int stage) const {
  const auto found = std::find_if(stages_.begin(), stages_.end(),
                                  [stage](const auto& held) { return held->index == stage; });
  MILLRACE_CHECK(found != stages_.end(), "the rank does not hold stage " + std::to_string(stage));
  return **found;
}

}  // namespace millrace
