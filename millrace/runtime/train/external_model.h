// ExternalModel: a model whose weights, passes and updates belong to the trainer's caller. The
// trainer still runs the epochs, calls the callbacks, and writes checkpoints and the run folder.
#pragma once

#include <functional>
#include <string>

#include "millrace/core/events.h"
#include "millrace/model/model.h"

namespace millrace {

// Both are called on the thread that called the trainer. An exception leaves the trainer open.
struct ExternalModel {
  // Trains on the current batch, with learning rates multiplied by `lr_scale`. Fills in loss,
  // samples, lr, gradient_norm and skipped.
  std::function<StepEvent(double lr_scale)> step;
  // The tensors for a checkpoint. When it resumes, the caller loads them itself.
  std::function<StateDict()> state;
  std::string name{};  // in checkpoints
};

}  // namespace millrace
