// The keys of run.toml in a run of a kernel machine, which chooses its own batch and step size.
#pragma once

#include "millrace/base/document.h"
#include "millrace/core/run_config.h"

namespace millrace {

bool is_kernel_machine(const ModelConfig& model);

// After [parallel], [train] and [model] are read: leaves train.batch and train.lr to the model
// unless they are given, and throws at a key that its step size does not allow for. Does nothing
// for other models.
void read_kernel_machine_run(Reader& root, RunConfig& config);

}  // namespace millrace
