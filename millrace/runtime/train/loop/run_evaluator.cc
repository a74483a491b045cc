#include "millrace/runtime/train/loop/run_evaluator.h"

#include <algorithm>
#include <cmath>
#include <string_view>

#include "millrace/runtime/train/batches/shared_epoch.h"
#include "millrace/runtime/train/loop/pausing_stream.h"

namespace millrace {
namespace {

EvalEvent event_of_split(const LossSums& sums, int64_t epoch, int64_t step) {
  EvalEvent event;
  event.epoch = epoch;
  event.step = step;
  event.samples = sums.samples;
  event.correct = sums.correct;
  event.loss = sums.loss / sums.weight;
  event.predictions = sums.predictions;
  event.accuracy = static_cast<double>(sums.correct) /
                   static_cast<double>(std::max<int64_t>(1, sums.predictions));
  return event;
}

}  // namespace

EvalEvent eval_event(const DatasetSums& sums, int64_t epoch, int64_t step) {
  EvalEvent event = event_of_split(sums.sums, epoch, step);
  if (sums.validation.samples > 0) {
    const EvalEvent other = event_of_split(sums.validation, epoch, step);
    event.validation = EvalEvent::Validation{other.loss, other.accuracy};
  }
  return event;
}

EvalEvent with_rmse(EvalEvent event, const Model& model, const Dataset& data) {
  const std::optional<TargetScale> scale = data.target_scale();
  if (scale && std::string_view(model.loss->kind()) == "half_squared_error") {
    event.rmse = scale->deviation * std::sqrt(2 * event.loss);
  }
  return event;
}

std::optional<EvalEvent> RunEvaluator::evaluate(const Dataset& dataset) {
  callback_.on_heartbeat(RunPhase::kEvaluating, active_.step());
  const std::optional<DatasetSums> sums =
      active_.session().data_mode().evaluate(dataset, [this] { return is_interrupted(); });
  if (!sums) {
    return std::nullopt;
  }
  return report_evaluation(with_rmse(eval_event(*sums, active_.position().epoch, active_.step()),
                                     active_.run().model(), dataset));
}

std::optional<EvalEvent> RunEvaluator::evaluate(BatchStream& stream) {
  callback_.on_heartbeat(RunPhase::kEvaluating, active_.step());
  LossSums sums = evaluate_until_pause(stream, true);
  while (!is_interrupted() && relay_.proceeds(stream)) {
    sums += evaluate_until_pause(stream, false);
  }
  if (is_interrupted()) {  // which may be why the stream ended
    return std::nullopt;
  }
  if (const auto* pausing = dynamic_cast<const PausingStream*>(&stream);
      pausing != nullptr && active_.world().leads()) {
    sums += pausing->own_sums();
  }
  if (!active_.in_any_process(sums.samples > 0)) {
    throw RecoverableError(Error(ErrorCode::kInvalidArgument, "the data to evaluate has no batch"));
  }
  relay_.gather_positions();  // reading may have drawn from the training data's generators
  return report_evaluation(eval_event({sums}, active_.position().epoch, active_.step()));
}

std::vector<Tensors> RunEvaluator::predict(BatchStream& stream) {
  // A request that has ended fit() may still stand. Only a new one interrupts.
  const bool was_stopped = is_interrupted();
  return active_.backend().predict(stream, [&] { return !was_stopped && is_interrupted(); });
}

LossSums RunEvaluator::evaluate_until_pause(BatchStream& stream, bool begins) {
  SharedEpoch shared(stream, active_, SharedEpoch::Use::kEvaluation);
  if (begins) {
    shared.begin(0, 0);
  }
  LossSums sums;
  shared.read(
      [&] { sums = active_.backend().evaluate(shared, [this] { return is_interrupted(); }); });
  return sums;
}

EvalEvent RunEvaluator::report_evaluation(const EvalEvent& event) {
  relay_.run_callbacks([&] { callback_.on_eval(event); });
  return event;
}

}  // namespace millrace
