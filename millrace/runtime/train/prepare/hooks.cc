#include "millrace/runtime/train/prepare/hooks.h"

#include "millrace/base/error.h"
#include "millrace/model/kernel_settings.h"
#include "millrace/model/transforms/deferred_batch_norm.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace {

#define PREPARATION(symbol) extern const PreparationHooks symbol;
#include "millrace/methods/registered.def"
#undef PREPARATION

namespace {

template <typename Hook, typename... Args>
void run_preparation_hooks(Hook PreparationHooks::*hook, Args&... args) {
  for (const PreparationHooks& method : preparation_hooks()) {
    if (method.*hook != nullptr) {
      (method.*hook)(args...);
    }
  }
}

}  // namespace

const std::vector<PreparationHooks>& preparation_hooks() {
  static const std::vector<PreparationHooks> hooks = {
#define PREPARATION(symbol) symbol,
#include "millrace/methods/registered.def"
#undef PREPARATION
  };
  return hooks;
}

void set_up_model(Model& model, const RunConfig& config) {
  set_kernel_settings(model, config.train);
  if (config.train.batch_norm == "deferred") {
    defer_batch_norm(model);
  }
  run_preparation_hooks(&PreparationHooks::adjust_model, model, config);
}

void set_up_data(Workload& workload, const RunConfig& config) {
  run_preparation_hooks(&PreparationHooks::adjust_data, workload, config);
}

void settle_config(RunConfig& config, const Workload& workload) {
  run_preparation_hooks(&PreparationHooks::adjust_config, config, workload);
  if (workload.model.num_hops() > 0 && find_planning_mode(config) == nullptr) {
    throw Error(ErrorCode::kUnsupported,
                "a model on a graph needs a build with MILLRACE_METHODS=ON")
        .at_key("model");
  }
}

void add_method_options(Plan& plan, const RunConfig& config) {
  run_preparation_hooks(&PreparationHooks::adjust_plan, plan, config);
}

const PlanningMode* find_planning_mode(const RunConfig& config) {
  for (const PreparationHooks& method : preparation_hooks()) {
    if (method.planning_mode == nullptr) {
      continue;
    }
    if (const PlanningMode* mode = method.planning_mode(config)) {
      return mode;
    }
  }
  return nullptr;
}

const FullBatchPlanner* find_full_batch_planner(const RunConfig& config) {
  const PlanningMode* mode = find_planning_mode(config);
  return mode == nullptr ? nullptr : mode->full_batch;
}

std::function<Batch(int64_t)> profiled_batch_maker(const RunConfig& config,
                                                   const Workload& workload) {
  const PlanningMode* mode = find_planning_mode(config);
  if (mode == nullptr) {
    return {};
  }
  return [mode, &config, &workload](int64_t samples) {
    return mode->profiled_batch(config, workload, samples);
  };
}

void release_unused_data(ResolvedRun& run, Workload& workload, const World& world) {
  MILLRACE_CHECK(&workload == run.workload.get(), "the run's own workload");
  const PlanningMode* mode = find_planning_mode(run.config);
  if (mode != nullptr && mode->release != nullptr) {
    mode->release(run, workload, world);
  }
}

}  // namespace millrace
