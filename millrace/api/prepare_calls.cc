#include "millrace/api/prepare_calls.h"

#include <memory>
#include <utility>

#include "millrace/api/internal/given_model.h"
#include "millrace/api/internal/run_setup.h"
#include "millrace/base/environment.h"
#include "millrace/base/heap.h"

namespace millrace {

ResolvedRun prepare_calls(RunConfig config, Model model, const Batch& example,
                          PrepareOptions options) {
  constexpr double kProfileS = 0.1;
  keep_freed_memory();
  internal::RunSetup setup;
  setup.workload = internal::streamed_workload(config, std::move(model), example);
  setup.config = internal::with_workers_of(WorldPlace{}, std::move(config));
  setup.options = std::move(options);
  setup.options.cache_dir = default_cache_dir();
  setup.options.profile_s = kProfileS;
  return internal::set_up_run(std::move(setup)).run;
}

}  // namespace millrace
