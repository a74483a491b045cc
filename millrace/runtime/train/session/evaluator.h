// Evaluator: a session's forward-only passes, on the replicas' consensus weights. All calls are
// collective, and are made from the session's thread between segments.
#pragma once

#include <cstdint>
#include <functional>
#include <utility>
#include <vector>

#include "millrace/data/dataset.h"
#include "millrace/data/stream.h"
#include "millrace/runtime/train/session/local_ranks.h"
#include "millrace/runtime/train/session_state.h"
#include "millrace/runtime/worker/feed/step_source.h"

namespace millrace {

class Evaluator {
 public:
  Evaluator(LocalRanks& ranks, SessionState& state) : ranks_(ranks), state_(state) {}

  // Every sample exactly once, in the microbatches of `batch`, on the weights that the replicas
  // agree on; sums over all, in every process. Training then goes on from its own.
  LossSums evaluate(const Dataset& dataset, int64_t batch,
                    const std::function<bool()>& stop_requested = {});
  // The same for the rest of an epoch, with a microbatch per step.
  LossSums evaluate(StepSource& microbatches, const std::function<bool()>& stop_requested = {});

  // The model's outputs for each microbatch of a stream without targets, in every process.
  // None after a stop request.
  std::vector<Tensors> predict(BatchStream& stream,
                               const std::function<bool()>& stop_requested = {});

  // The parts of these, for a DataMode with feeds of its own.

  // Returns the feed of the next batches, at most so many, and their number; 0 at the end.
  using NextWindow = std::function<std::pair<const Feed*, int64_t>(int64_t max_batches)>;
  // The sums of this process's ranks. `outputs`, if given, receives the model's outputs for each
  // batch; they are empty where it ended in another process.
  LossSums run_forward(const Model& model, const NextWindow& next_window,
                       const std::function<bool()>& stop_requested, std::vector<Tensors>* outputs);
  // Fills in the outputs of the batches that ended in other processes.
  std::vector<Tensors> gather_outputs(std::vector<Tensors> outputs);
  LossSums sum_over_processes(const LossSums& own);

 private:
  LossSums run_forward(const Model& model, StepSource& microbatches,
                       const std::function<bool()>& stop_requested, std::vector<Tensors>* outputs);

  LocalRanks& ranks_;
  SessionState& state_;
};

}  // namespace millrace
