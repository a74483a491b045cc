#include "millrace/runtime/train/prepare/collective_choice.h"

#include "millrace/planning/sim/reductions.h"

namespace millrace::internal {

RunCollectives choose_run_collectives(const ParallelConfig& config, bool has_backend,
                                      const std::optional<Plan>& resumed) {
  if (config.collective != "auto") {
    return {false, config.collective == "fastest" ? "auto" : config.collective};
  }
  const bool on_backend = !resumed || resumed->backend_collectives;
  return {on_backend, on_backend && has_backend && config.codec == "none" ? kRingOrNative : "auto"};
}

}  // namespace millrace::internal
