// What [parallel] collective means for one run. A pure function.
#pragma once

#include <optional>
#include <string>

#include "millrace/core/plan.h"
#include "millrace/core/run_config.h"

namespace millrace::internal {

struct RunCollectives {
  bool on_backend = false;  // Plan::backend_collectives
  std::string all_reduce;   // as Reductions takes it, where "auto" means the fastest
};

// `has_backend`: the processes are joined by a c10d backend with its own collectives. A `resumed`
// run that summed in rank order goes on doing so, which keeps its rounding.
RunCollectives choose_run_collectives(const ParallelConfig& config, bool has_backend,
                                      const std::optional<Plan>& resumed);

}  // namespace millrace::internal
