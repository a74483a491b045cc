// Profiles the layers of a converted call in this process.
#pragma once

#include <cstdint>

#include "millrace/core/profile.h"
#include "millrace/core/run_config.h"
#include "millrace/model/batch.h"
#include "millrace/model/model.h"

namespace millrace {

// For microbatches of `samples` samples of `example`. If that is not all of it, fewer samples are
// measured too, for each layer's fixed share. `flops_per_s` is this process's sustained speed.
Profile profile_call(const Model& model, const Batch& example, int64_t samples, int threads,
                     double flops_per_s, const TrainConfig& train);

// Adds the manifest's other tensors, for timing its layers without its weights. They are small
// numbers, or zeros for integer codes, and share about as much memory as the largest one takes.
StateDict with_made_up_weights(const Document& manifest, StateDict tensors);

}  // namespace millrace
