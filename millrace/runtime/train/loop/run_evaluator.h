// RunEvaluator: evaluates and predicts with a run's current weights, heeds stop requests, and
// reports to on_eval. All methods are collective.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "millrace/core/events.h"
#include "millrace/runtime/train/loop/active_run.h"
#include "millrace/runtime/train/loop/call_relay.h"

namespace millrace {

// Accuracy and mean loss from the sums of an evaluation.
EvalEvent eval_event(const DatasetSums& sums, int64_t epoch, int64_t step);

// Adds the error in the label's units, if `event` is of a regression on `data`.
EvalEvent with_rmse(EvalEvent event, const Model& model, const Dataset& data);

class RunEvaluator {
 public:
  RunEvaluator(ActiveRun& active, const Callback& callback, CallRelay& relay)
      : active_(active), callback_(callback), relay_(relay) {}

  // Nothing if a stop request came before every sample was seen.
  std::optional<EvalEvent> evaluate(const Dataset& dataset);
  std::optional<EvalEvent> evaluate(BatchStream& stream);
  std::vector<Tensors> predict(BatchStream& stream);

 private:
  bool is_interrupted() const { return active_.in_any_process(callback_.should_stop()); }
  LossSums evaluate_until_pause(BatchStream& stream, bool begins);
  EvalEvent report_evaluation(const EvalEvent& event);

  ActiveRun& active_;
  const Callback& callback_;
  CallRelay& relay_;
};

}  // namespace millrace
