// Lists the features of a run for the constraint table (core/constraints.h), and writes that table
// as a page. Pure functions.
#pragma once

#include <string>

#include "millrace/core/constraints.h"
#include "millrace/core/plan.h"
#include "millrace/core/run_config.h"

namespace millrace {

// What run.toml alone does not determine. The defaults add no feature, so the table can be checked
// early and again as more becomes known.
struct RunLayout {
  int stages = 1;
  int replicas = 1;  // of the stage with the most
  int tensor_parallel = 1;
  bool several_processes = false;
  std::string wrapped_layer{};      // the name of a layer that keeps its forward's weights, if any
  std::string tie_across_stages{};  // names the layers and the weight, if there is one
  std::string whole_batch{};        // why the model's batch cannot be divided, if so
};

// The schedule, policy and rule of `config` must exist.
Features run_features(const RunConfig& config, const RunLayout& layout);

// The same under a plan, whose methods and layout replace those of `config` and `layout`.
Features run_features(RunConfig config, RunLayout layout, const Plan& plan);

// Those of run_features() that decide whether workers can execute a plan.
Features execution_features(const TrainConfig& train, RunLayout layout, const Plan& plan,
                            const std::string& policy, bool on_demand);

// Whether the rule takes the optimizer's step itself, and so needs its momentum and weight decay.
bool rule_applies_sgd(const RunConfig& config);

// Divides the keys of the checked tables "parallel" and "train" on a path that runs a module's
// calls. The result has those of the calls in these two tables, and the training loop's in "loop".
// "launcher" has those that need a launcher's processes.
// Throws Error(kUnsupported) for a key that the path does not support.
Value keys_for_calls(ExecutionPath path, const Value& tables);

// docs/compatibility.md
std::string compatibility_page();

}  // namespace millrace
