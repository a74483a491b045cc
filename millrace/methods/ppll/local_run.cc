// The table [train.local] of run.toml, and what it cannot be combined with.
#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/error.h"
#include "millrace/core/constraints.h"
#include "millrace/methods/ppll/local_config.h"
#include "millrace/planning/config/hooks.h"

namespace millrace {
namespace {

void read_local_table(Reader& train, TrainConfig& config) {
  if (train.raw("local") != nullptr) {
    set_local_config(config, local_config_from(train.object("local")));
  }
}

void reject_local_key(bool rejected, const char* key, const std::string& message) {
  if (rejected) {
    throw Error(ErrorCode::kUnsupported, message).at_key(key);
  }
}

void check_local_run(Reader& root, const RunConfig& config) {
  const ParallelConfig& parallel = config.parallel;
  const std::optional<LocalConfig> local = local_config_of(config.train);
  if (parallel.schedule != kPpllSchedule) {
    reject_local_key(local && local->queue_depth, "train.local",
                     "only schedule ppll has queues; use it, or remove queue_depth");
    return;
  }
  reject_local_key(!local, "parallel.schedule",
                   "schedule ppll sends no gradients, so every stage needs a loss of its own; add "
                   "the table [train.local]");
  reject_local_key(root.object("parallel").has("plan"), "parallel.plan",
                   "under schedule ppll the stages are the blocks of [train.local]; remove this "
                   "key, and choose the boundaries with train.local.after");
  reject_local_key(std::ranges::any_of(parallel.replicas, [](int count) { return count > 1; }),
                   "parallel.replicas",
                   "schedule ppll runs each stage on one rank; remove this key, or use 1f1b");
  reject_local_key(parallel.replicas.size() > 1, "parallel.replicas",
                   "schedule ppll takes its number of stages from `stages`; remove this key");
  reject_local_key(parallel.stages.value_or(1) > local->blocks, "parallel.stages",
                   fmt::format("a stage holds whole blocks, and there are {}; use fewer stages, or "
                               "more blocks in [train.local]",
                               local->blocks));
  reject_local_key(parallel.replan != "never", "parallel.replan",
                   "under schedule ppll the blocks fix the stages; set replan = \"never\"");
}

constexpr Feature kLocalLearning = "local learning";

constexpr Constraint kLocalConstraints[] = {
    {kLocalLearning, feature::kMixedPrecision, "train.precision",
     "the auxiliary heads compute in the weights' dtype", "set precision = \"full\""},
    {kLocalLearning, feature::kGpu, "train.device", "the auxiliary heads run on the CPU",
     "set device = \"cpu\""},
    {kLocalLearning, feature::kTensorParallel, "parallel.split",
     "the auxiliary heads cannot be split", "set split = \"none\""},
    {kLocalLearning, feature::kEmulation, "train.local",
     "emulated layers have no features to classify", "remove [emulate] or [train.local]"},
};

Features local_run_features(const RunConfig& config) {
  Features features;
  if (local_config_of(config.train)) {
    features[kLocalLearning] = "[train.local]";
  }
  return features;
}

}  // namespace

extern const ConfigHooks ppll_config_hooks = {.read_train = read_local_table,
                                              .check = check_local_run};
extern const MethodConstraints ppll_constraints = {kLocalConstraints, local_run_features};

}  // namespace millrace
