// Writes a run's scalars as a TensorBoard event file.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "millrace/core/events.h"

namespace millrace {

// Creates a new file events.out.tfevents.* in `run_dir`, which must exist. Its tags are train/loss,
// train/learning_rate, train/samples_per_s, train/gradient_norm, test/loss, and test/accuracy or
// test/rmse. It is flushed like metrics.jsonl. With `resumed_step`, TensorBoard discards the later
// steps that older files in the folder hold. A RecoveryEvent discards those after its step. Throws
// kNoSpace or kBadFile.
Callback write_tensorboard(const std::string& run_dir, std::optional<int64_t> resumed_step);

}  // namespace millrace
