// IndexedInput: describes models that cannot compute a sample apart from the rest of their dataset.
// Such a model takes no batches or streams from the caller, and the input of a prediction lists
// samples of that dataset by index. Trainer and Predictor ask here for what needs no session.
//
// A method registers one as INDEXED_INPUT(symbol), with all fields set. Its DataMode::predict()
// gets one batch, whose input is the result of checked_indices().
#pragma once

#include <string>

#include "millrace/base/error.h"
#include "millrace/data/dataset.h"
#include "millrace/model/model.h"
#include "millrace/runtime/train/session/data_mode.h"
#include "millrace/runtime/train/state/checkpoint_model.h"

namespace millrace {

// `train` is the run's training set.
struct IndexedInput {
  bool (*applies)(const Model& model);
  const char* name;  // of the model's one input
  // The error for a caller who passes `what`, such as "a stream".
  Error (*refusal)(const char* what);
  // Translates the IDs that the user's files give the samples into indices.
  InputSamples (*resolve_ids)(const Dataset& train, const at::Tensor& ids);
  // Throws Error(kInvalidArgument) unless the inputs are one list of valid indices.
  at::Tensor (*checked_indices)(const Dataset& train, const Tensors& inputs);

  // For saved runs. The first throws if there is nothing to evaluate.
  void (*check_test_set)(const Dataset& train, const std::string& run_dir);
  DatasetSums (*evaluate)(CheckpointModel& saved, const Dataset& train);
  Tensors (*predict)(CheckpointModel& saved, const Dataset& train, const Tensors& inputs);
};

// The first that applies; null for a model of independent samples.
const IndexedInput* find_indexed_input(const Model& model);

}  // namespace millrace
