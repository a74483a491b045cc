#include "millrace/runtime/worker/internal/training.h"

#include <ATen/ops/zeros.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <limits>
#include <unordered_map>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/model/optim/clip.h"
#include "millrace/planning/schedule/layerwise.h"

namespace millrace {

Worker::Training::Training(Worker& worker, const TrainSegment& segment)
    : worker_(worker),
      context_(worker.setup_, segment, worker.communicator_->rank(), worker.stages_),
      by_index_(static_cast<std::size_t>(segment.schedule->lowered.num_stages)) {
  const std::vector<int> layerwise = layerwise_stages(segment.schedule->lowered);
  const bool synchronizes =
      synchronizes_batch_norm(*worker.setup_.model, segment.schedule->lowered, worker.setup_.rule,
                              worker.setup_.train.batch_norm);
  for (const std::unique_ptr<HeldStage>& held : worker.stages_) {
    if (held->sharded != nullptr) {
      held->sharded->begin_segment(std::ranges::binary_search(layerwise, held->index) &&
                                       held->sharded->layout().units().size() > 1,
                                   [&worker] { worker.note_memory(); });
    }
    if (held->peers != nullptr) {
      held->peers->take_transfer();  // of an evaluation, which is not part of the next pass
    }
    auto update = internal::make_update_strategy(*held, context_);
    const StagePassesSetup passes{
        .index = held->index,
        .stage = held->stage,
        .borders = held->borders,
        .schedule = segment.schedule->lowered,
        .window = internal::flight_window(context_.actions()),
        .recompute = worker.setup_.recompute,
        .batch_norm_ranks =
            synchronizes ? worker.setup_.stage_replicas.at(held->index) : std::vector<int>(),
        .batch_norm_rounds = held->batch_norm_rounds.get(),
        .codecs = &worker.setup_.link_codecs,
        .recorder = &worker.recorder_};
    internal::StageExecutor executor(*held, context_, *update, passes, *worker.communicator_,
                                     [this] { measure_stash(); });
    const bool is_mixed = held->stage.store().precision() != Precision::kFull;
    WeightCasts casts([is_mixed, versions = &held->versions](const at::Tensor& tensor) {
      return is_mixed && !tensor.is_cpu() && versions->holds(tensor);
    });
    stages_.push_back(std::make_unique<LocalStage>(
        LocalStage{*held, std::move(update), std::move(executor), std::move(casts)}));
    by_index_[static_cast<std::size_t>(held->index)] = stages_.back().get();
  }
  for (const std::unique_ptr<LocalStage>& producer : stages_) {
    for (const std::unique_ptr<LocalStage>& consumer : stages_) {
      producer->executor.connect(consumer->executor);
    }
  }
}

void Worker::Training::begin() {
  for (const std::unique_ptr<LocalStage>& stage : stages_) {
    stage->update->begin_segment();
  }
}

void Worker::Training::finish() {
  context_.finish_reads();
  for (const std::unique_ptr<LocalStage>& stage : stages_) {
    stage->executor.passes().drain();
    stage->update->end_segment();
    stage->executor.ties().end_segment();
  }
  worker_.loss_scale_ = context_.loss_scale();
}

void Worker::Training::forward(const Action& action) {
  const double start_s = start(action);
  LocalStage& stage = stage_of(action);
  if (context_.skips_on_nonfinite() || context_.recovers()) {
    stage.backup.save(stage.held, context_.step_of(action.first));
  }
  const WeightCasts::Scope casts(stage.casts);
  finish_pass(action, stage.executor.forward(action), start_s);
  measure_stash();
}

void Worker::Training::backward(const Action& action) {
  const double start_s = start(action);
  const WeightCasts::Scope casts(stage_of(action).casts);
  finish_pass(action, stage_of(action).executor.backward(action), start_s);
}

void Worker::Training::weight_gradient(const Action& action) {
  const double start_s = start(action);
  finish_pass(action, stage_of(action).executor.weight_gradient(action), start_s);
}

void Worker::Training::post(const Action* sent, const ActionList& receives) {
  std::vector<PostedReceive> group;
  for (const Action& action : receives) {
    add_receives(action, stage_of(action).held.borders, group);
  }
  if (sent == nullptr) {
    worker_.communicator_->post({}, group);
    return;
  }
  notify(*sent);
  stage_of(*sent).executor.send(*sent, &group);
}

void Worker::Training::send_halo(const Action& action) {
  const double start_s = start(action);
  record(action, start_s, stage_of(action).executor.send_halo(action));
}

void Worker::Training::receive_halo(const Action& action) {
  const double start_s = start(action);
  record(action, start_s, stage_of(action).executor.receive_halo(action));
}

void Worker::Training::reduce(const Action& action) {
  const double start_s = start(action);
  internal::UpdateStrategy& update = *stage_of(action).update;
  Transfer transfer =
      context_.segment().atomic && update.updates_in_reduce() ? vote(action) : Transfer{};
  stage_of(action).casts.clear();  // a rule may change the weights here
  transfer += update.reduce(action);
  record(action, start_s, transfer);
  record_async_reductions(action);
}

void Worker::Training::norm(const Action& action) {
  const double start_s = start(action);
  Transfer transfer = sum_tied_gradients(action);
  // Only replica 0 has a term. Without a vote, the others must find a failure for themselves.
  if (context_.recovers() && !context_.segment().atomic) {
    check_gradients(action);
  }
  double sum = squared_gradient_norm();
  if (!std::isfinite(sum) && context_.stops_on_nonfinite()) {
    check_gradients(action);
    context_.finish_reads();
    sum = squared_gradient_norm();
  }
  const int64_t first_step = context_.step_of(action.first);
  const int64_t last_step = context_.step_of(action.last);
  if (context_.take_nonfinite_loss(last_step)) {
    // Only the last stage sees the loss. This tells all ranks to skip.
    sum = std::numeric_limits<double>::quiet_NaN();
  }
  sum = sum_over_ranks(sum, last_step, transfer);
  if (context_.rejected()) {
    return;
  }
  int64_t samples = 0;
  for (int64_t step = first_step; step <= last_step; ++step) {
    samples += context_.segment().feed->step_samples(step);
  }
  const double norm = std::sqrt(sum) / (static_cast<double>(samples) * context_.backward_factor());
  context_.set_gradient_norm(norm);
  for (int64_t step = first_step; reports_norm() && step <= last_step; ++step) {
    if (context_.segment().feed->step_samples(step) > 0) {
      context_.segment().board->report_norm(step, norm);
    }
  }
  record(action, start_s, transfer);
}

void Worker::Training::step(const Action& action) {
  const double start_s = start(action);
  LocalStage& stage = stage_of(action);
  Transfer transfer = sum_tied_gradients(action);
  if (context_.segment().atomic) {
    transfer += vote(action);
  } else if (context_.stops_on_nonfinite() && !has_norm_) {
    stage.update->check_gradient(action);
  }
  if (!stage.update->runs_ahead()) {
    context_.finish_reads();
  }
  stage.casts.clear();
  transfer += stage.update->step(action);
  const int64_t last_step = context_.step_of(action.last);
  stage.backup.finish(stage.held, last_step, context_.skips() || context_.has_failed(last_step));
  context_.segment().feed->release(worker_.communicator_->rank(), action.stage,
                                   context_.feed_step(last_step));
  if (!stage.update->emulates_step_time()) {
    worker_.finish(action, last_step, 0, start_s);
  }
  const double end_s = monotonic_s();
  worker_.recorder_.add(action, start_s, end_s, transfer.wait_s, transfer.bytes);
  record_async_reductions(action);
  if (&stage == stages_.front().get()) {
    worker_.recorder_.step_done(end_s, last_step - context_.step_of(action.first) + 1);
    context_.end_step();
  }
}

void Worker::Training::gather(const Action& action) {
  const double start_s = start(action);
  record(action, start_s, stage_of(action).update->gather());
}

void Worker::Training::free(const Action& action) {
  const double start_s = start(action);
  stage_of(action).update->free();
  record(action, start_s);
}

void Worker::Training::check_gradients(const Action& action) {
  if (context_.stops_on_nonfinite()) {
    for (const std::unique_ptr<LocalStage>& stage : stages_) {
      stage->update->check_gradient(action);
    }
  }
}

// This rank's term. Also finishes all other reads from the device.
double Worker::Training::squared_gradient_norm() {
  double sum = 0;
  for (const std::unique_ptr<LocalStage>& stage : stages_) {
    const Tensors parts = stage->update->counted_gradients();
    if (parts.empty() || parts.front().is_cpu()) {
      sum += squared_norm(parts);
    } else {
      context_.read_later(squared_norm_on_device(parts),
                          [&sum](const at::Tensor& host) { sum += host.item<double>(); });
    }
  }
  context_.finish_reads();
  return sum;
}

// Part of a step's first NORM or STEP, which a flush puts after all of the rank's reductions.
Transfer Worker::Training::sum_tied_gradients(const Action& action) {
  if (!context_.flushes()) {
    return {};
  }
  const int64_t step = context_.step_of(action.last);
  return std::exchange(ties_summed_for_, step) == step ? Transfer{}
                                                       : worker_.ties_.sum(worker_.stages_);
}

// Once per step of an atomic segment, before anything changes. A NORM includes it.
Transfer Worker::Training::vote(const Action& action) {
  const int64_t step = context_.step_of(action.last);
  Transfer transfer;
  if (voted_on_ == step) {
    return transfer;
  }
  check_gradients(action);
  context_.finish_reads();
  sum_over_ranks(0, step, transfer);
  if (!has_norm_ && !context_.rejected() && reports_norm()) {
    context_.segment().board->report_norm(step, 0);  // completes the step
  }
  return transfer;
}

// In an atomic segment, the same all-reduce counts the ranks where `step` has failed.
double Worker::Training::sum_over_ranks(double term, int64_t step, Transfer& transfer) {
  const bool atomic = context_.segment().atomic;
  std::array<double, 2> sums = {term, context_.has_failed(step) ? 1.0 : 0.0};
  if (worker_.norm_group_ != nullptr) {
    at::Tensor tensor = at::zeros({atomic ? 2 : 1}, at::kDouble);
    std::copy_n(sums.begin(), tensor.numel(), tensor.data_ptr<double>());
    transfer += worker_.norm_group_->all_reduce_sum(tensor);
    std::copy_n(tensor.data_ptr<double>(), tensor.numel(), sums.begin());
  }
  voted_on_ = step;
  if (atomic && sums[1] > 0) {
    context_.reject();
  }
  return sums[0];
}

bool Worker::Training::reports_norm() const {
  const HeldStage& held = stages_.front()->held;
  return held.index == 0 && held.replica == 0 && held.part == 0;
}

// Completes and records a pass. An emulated device does not compute while the pass waits for its
// batch or for shards.
void Worker::Training::finish_pass(const Action& action, int64_t samples, double start_s) {
  const HeldStage& held = stage_of(action).held;
  Transfer transfer{.wait_s = context_.take_load_wait_s()};
  transfer += stage_of(action).executor.ties().take_transfer();
  if (held.sharded != nullptr) {
    transfer += held.sharded->take_transfer();
  }
  worker_.finish(action, context_.step_of(action.last), samples, start_s + transfer.wait_s);
  if (held.peers != nullptr) {
    transfer += held.peers->take_transfer();
  }
  record(action, start_s, transfer);
}

void Worker::Training::record(const Action& action, double start_s, const Transfer& transfer) {
  worker_.recorder_.add(action, start_s, monotonic_s(), transfer.wait_s, transfer.bytes);
}

void Worker::Training::record_async_reductions(Action action) {
  action.kind = ActionKind::kReduce;
  action.version = kNone;
  for (const BesideReduction& each : stage_of(action).update->take_async_reductions()) {
    worker_.recorder_.add_beside(action, each.start_s, each.end_s, each.transfer.wait_s,
                                 each.transfer.bytes);
  }
}

// Updates the peak size of all stashes of the rank.
void Worker::Training::measure_stash() {
  if (!worker_.setup_.measures_stash) {
    return;
  }
  std::unordered_map<const void*, int64_t> bytes_by_storage;
  for (const std::unique_ptr<LocalStage>& stage : stages_) {
    stage->executor.passes().count_stash(bytes_by_storage);
  }
  int64_t sum = 0;
  // NOLINTNEXTLINE(bugprone-nondeterministic-pointer-iteration-order): a sum of integers
  for (const auto& [storage, bytes] : bytes_by_storage) {
    sum += bytes;
  }
  worker_.peak_stash_bytes_ = std::max(worker_.peak_stash_bytes_, sum);
}

}  // namespace millrace
