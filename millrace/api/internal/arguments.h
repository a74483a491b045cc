// Checks what a caller passes to Trainer against the model. All throw Error(kInvalidArgument).
#pragma once

#include <memory>

#include "millrace/api/trainer.h"

namespace millrace::internal {

// The batch in the model's dtypes.
Batch checked_batch(const Batch& batch, const Model& model);

// The inputs as batches of at most `batch` samples, and the outputs of those batches as one. A
// converted model takes them all at once, because its outputs need not be batch-first.
BatchList prediction_batches(const Tensors& inputs, const Model& model, int64_t batch);
Tensors joined_outputs(const std::vector<Tensors>& outputs);

// A data set of the batch's samples.
std::unique_ptr<Dataset> dataset_of(const Batch& batch, const Model& model);

// `what` names the data set in the error.
void check_dataset(const Dataset* dataset, const Model& model, const std::string& what);

// A data set's samples in their order. The data set must outlive the stream.
std::unique_ptr<BatchStream> stream_of(const Dataset& dataset, int64_t batch, at::ScalarType dtype);

// A list of tensors by their positions, and back.
StateDict numbered(const Tensors& tensors);
Tensors in_order(const StateDict& tensors);

// checked_batch() for a training step.
Batch training_batch(const Batch& batch, const Model& model);
// These throw if step(), or fit() on streams, cannot run.
void check_single_steps(const std::string& schedule);
void check_epochs(bool streamed, int64_t epochs);

StateDict cloned(StateDict state);

}  // namespace millrace::internal
