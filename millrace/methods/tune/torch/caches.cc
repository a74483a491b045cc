#include "millrace/methods/tune/torch/caches.h"

#include <fmt/format.h>

#include <utility>

#include "millrace/base/environment.h"
#include "millrace/runtime/train/prepare/hooks.h"
#include "millrace/runtime/train/prepare/kernel_choice.h"

namespace millrace {
namespace {

KernelSchedules tuned_schedules(const Model& model, const std::string& cache_dir,
                                const std::function<void(const std::string&)>& warn) {
  return tuning_cache(cache_dir, warn).used_schedules(model.name);
}

int64_t load_tuned_kernels(const Model& model, const std::string& cache_dir,
                           const std::function<void(const std::string&)>& warn) {
  // tuned_schedules() warns of damaged records.
  const tune::TuningCache cache = tuning_cache(cache_dir, [](const std::string& /*warning*/) {});
  const tune::LoadedWinners loaded =
      tune::load_winners(code_cache(cache_dir), cache.records(model.name), model.tuning.schedules);
  if (!loaded.failures.empty()) {
    warn(fmt::format(
        "{} of {} generated kernels were not loaded ({}); precompiled ones give the same results, "
        "and `millrace tune` compiles them again",
        loaded.failures.size(), std::ssize(loaded.failures) + loaded.count,
        loaded.failures.front()));
  }
  return loaded.count;
}

}  // namespace

tune::TuningCache tuning_cache(const std::string& cache_dir,
                               std::function<void(const std::string&)> warn) {
  return {cache_dir, processor_name(), own_instruction_set(), std::move(warn)};
}

tune::CodeCache code_cache(const std::string& cache_dir) { return {cache_dir, processor_name()}; }

extern const PreparationHooks tuning_preparation = {.cached_schedules = tuned_schedules,
                                                    .load_kernels = load_tuned_kernels};

}  // namespace millrace
