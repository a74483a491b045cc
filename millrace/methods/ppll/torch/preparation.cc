// Gives the model of a run with [train.local] its heads.
#include "millrace/methods/ppll/torch/local_learning.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

void add_configured_heads(Model& model, const RunConfig& config) {
  add_local_heads(model, config.train.local);
}

}  // namespace

extern const PreparationHooks ppll_preparation = {.adjust_model = add_configured_heads};

}  // namespace millrace
