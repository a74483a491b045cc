// Checks what a caller passes to Trainer against the model. All throw Error(kInvalidArgument).
#pragma once

#include <memory>

#include "millrace/api/trainer.h"

namespace millrace::internal {

// A data set of the batch's samples, converted to the model's dtype. The target may be undefined.
std::unique_ptr<Dataset> dataset_of(const Batch& batch, const Model& model);

// `what` names the data set in the error.
void check_dataset(const Dataset* dataset, const Model& model, const std::string& what);

}  // namespace millrace::internal
