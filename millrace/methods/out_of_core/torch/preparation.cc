// What [train.out_of_core] changes in the model and in the division of the cores.
#include "millrace/methods/out_of_core/emulated_devices.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

void use_out_of_core_product(Model& model, const RunConfig& config) {
  if (const std::optional<OutOfCoreConfig> options = out_of_core_config_of(config.train)) {
    model.product = kernels::out_of_core_product(*options);
  }
}

bool trains_out_of_core(const RunConfig& config) {
  return out_of_core_config_of(config.train).has_value();
}

}  // namespace

extern const PreparationHooks out_of_core_preparation = {.adjust_model = use_out_of_core_product,
                                                         .has_own_threads = trains_out_of_core};

}  // namespace millrace
