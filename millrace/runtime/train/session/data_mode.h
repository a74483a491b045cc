// DataMode: how a session gets its batches, evaluates and predicts. The default is SampleMode, for
// independent samples. A method that differs in one respect derives from that.
//
// A method registers a DataModeEntry as DATA_MODE(symbol). A mode belongs to one session, and is
// called from that session's thread, in the same order in all processes.
#pragma once

#include <any>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/core/plan.h"
#include "millrace/core/run_config.h"
#include "millrace/data/dataset.h"
#include "millrace/data/order.h"
#include "millrace/data/stream.h"
#include "millrace/model/loss.h"
#include "millrace/runtime/worker/feed/batch_source.h"

namespace millrace {

class Evaluator;
class LocalRanks;
struct StageSetup;

// Over all processes.
struct DatasetSums {
  LossSums sums;
  LossSums validation{};  // if the data has a validation split of its own
};

// Of halos that carry rows from one step to the next, which checkpoints must then hold.
struct StaleHalos {
  std::string layout;        // equal wherever the rows can be loaded
  std::string note_if_lost;  // for a run that resumes without them
};

struct DataModeTraits {
  bool recovers = true;       // whether the session may go on after a failed pass
  bool pools_tensors = true;  // whether ranks take large tensors from their BlockPool
  std::optional<StaleHalos> stale_halos{};
};

class DataMode {
 public:
  virtual ~DataMode() = default;

  virtual DataModeTraits traits() const { return {}; }
  // Completes a stage's setup. Called on its rank's thread, before the worker is made.
  virtual void set_up(StageSetup& /*stage*/) const {}

  // The run's batches. The training set must outlive the source.
  virtual std::unique_ptr<BatchSource> source(const Dataset& train) const = 0;
  // The same in the caller's order. Throws Error(kUnsupported) unless samples are independent.
  virtual std::unique_ptr<BatchSource> source_in_order(const Dataset& train,
                                                       const SampleOrder& order) const = 0;

  // Nothing if it stopped. `stop_requested` may be empty, and answers alike in all processes.
  virtual std::optional<DatasetSums> evaluate(const Dataset& dataset,
                                              const std::function<bool()>& stop_requested) = 0;
  // The model's outputs for checked inputs, in consecutive pieces, in every process. None if it
  // stopped.
  virtual std::vector<Tensors> predict(BatchStream& inputs,
                                       const std::function<bool()>& stop_requested) = 0;

  // Lines for the user about the training so far. Collective.
  virtual std::vector<std::string> notes() const { return {}; }
};

// Collective. The arguments outlive the mode; the ranks have no workers yet.
using DataModeFactory =
    std::function<std::unique_ptr<DataMode>(LocalRanks& ranks, Evaluator& evaluator)>;

struct DataModeRequest {
  const Plan& plan;
  const RunConfig& config;
  const DataSplits* data;    // outlives the session; may be null
  const std::any& prepared;  // what the method derived from the data while planning, if anything
};

struct DataModeEntry {
  // Empty if the run does not use this method.
  DataModeFactory (*select)(const DataModeRequest& request) = nullptr;
};

// Of the first method that the run uses; empty if it needs none. Throws Error(kUnsupported) if the
// plan needs one that this build lacks.
DataModeFactory select_data_mode(const DataModeRequest& request);

}  // namespace millrace
