// Resume: whether a run can go on from a checkpoint. Asked before anything is measured or written.
// A pure function.
#pragma once

#include <optional>
#include <string>

#include "millrace/core/checkpoint.h"
#include "millrace/core/run_config.h"
#include "millrace/model/model.h"

namespace millrace {

// Same model, batch, seed, training samples, optimizer, and the same tensors of the same shapes and
// dtypes; stages, replicas, schedule, rule, microbatches, learning rate and epochs may differ.
// Throws Error naming `path`: kInvalidArgument with every difference, kBadFile for a position in
// the data that cannot be.
// `num_samples` is unset for a run on streams.
void check_resume(const CheckpointManifest& checkpoint, const Model& model,
                  const TrainConfig& config, std::optional<int64_t> num_samples,
                  const std::string& path);

}  // namespace millrace
