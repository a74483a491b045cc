// Sets up a model that the caller has built, in place of one that the configuration names.
#pragma once

#include <memory>

#include "millrace/core/run_config.h"
#include "millrace/runtime/train/workload.h"

namespace millrace::internal {

// Returns the checked configuration. It names no model or data, since no registry could make these.
RunConfig config_of_given(RunConfig config, const Model& model);

// Throws if the model's input is an index into its data, which cannot be given as `what`.
void check_model_takes(const Model& model, const char* what);

// Returns the workload of a model that gets batches like `example`. Also makes `config` that of
// this model.
std::shared_ptr<Workload> streamed_workload(RunConfig& config, Model model, const Batch& example);

}  // namespace millrace::internal
