// Gives the model of a run with [train.local] its heads.
#include "millrace/methods/ppll/torch/local_learning.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

void add_configured_heads(Model& model, const RunConfig& config) {
  add_local_heads(model, local_config_of(config.train));
}

void reject_padded_batches(RunConfig& config, const Workload& workload) {
  if (config.parallel.balances_samples() && workload.model.converted != nullptr &&
      local_config_of(config.train)) {
    throw Error(ErrorCode::kUnsupported,
                "samples cannot be balanced over microbatches: the auxiliary heads of "
                "[train.local] do not ignore padding; set assignment = \"in-order\"")
        .at_key("parallel.assignment");
  }
}

}  // namespace

extern const PreparationHooks ppll_preparation = {.adjust_model = add_configured_heads,
                                                  .adjust_config = reject_padded_batches};

}  // namespace millrace
