// What training and evaluation both do when they read a stream.
#pragma once

#include <functional>

#include "millrace/model/model.h"
#include "millrace/train/between_processes.h"

namespace millrace {

// Throws Error(kInvalidArgument) unless the model can take the batch.
void check_streamed_batch(const Batch& batch, const Model& model);

// Collective. Runs `read`, leaves no batch on its way to another process, and throws what the
// stream has thrown.
void read_epoch(SharedEpoch& shared, World& world, const std::function<void()>& read);

}  // namespace millrace
