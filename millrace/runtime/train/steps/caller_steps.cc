#include "millrace/runtime/train/steps/caller_steps.h"

#include <cmath>

#include "millrace/runtime/train/between_processes.h"

namespace millrace {

int64_t CallerSteps::train(StreamFeed& feed, const RunPosition& start, int64_t /*num_steps*/,
                           const LrSchedule& lr, const SegmentOptions& /*options*/,
                           const Callback& callback, UpdateObserver* /*observer*/) {
  StepEvent event;
  in_process_0(world_, [&] { event = model_.step(lr.at(start.step) / run_.config.train.lr); });
  event.step = start.step + 1;
  event.epoch = start.epoch;
  event.step_in_epoch = start.step_in_epoch + 1;
  event.steps_in_epoch = start.steps_per_epoch;
  // The mean over no targets is NaN, which is no divergence.
  event.loss_sum = std::isnan(event.loss) ? 0 : event.loss * static_cast<double>(event.samples);
  callback.on_step(event);
  feed.advance(1);
  return 1;
}

LossSums CallerSteps::evaluate(StepSource& microbatches, const Stop& /*stop_requested*/) {
  LossSums sums;
  while (const std::optional<SourcedStep> step = microbatches.next()) {
    sums.samples += step->batch->samples();
  }
  return sums;
}

std::vector<StatePiece> CallerSteps::read_state(bool /*divides*/) const {
  StateDict state;
  in_process_0(world_, [&] { state = model_.state(); });
  std::vector<StatePiece> pieces;
  for (const auto& each : state) {
    pieces.push_back({entry_of({each.first, run_.plan.stages.front().layers.front(), each.second}),
                      std::ssize(pieces),
                      {},
                      [tensor = each.second] { return tensor.contiguous(); }});
  }
  return pieces;
}

}  // namespace millrace
