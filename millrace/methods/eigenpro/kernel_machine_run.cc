// The keys of run.toml in a run of a kernel machine, which chooses its own batch and step size.
#include "millrace/core/constraints.h"
#include "millrace/planning/config/hooks.h"

namespace millrace {
namespace {

bool is_kernel_machine(const ModelConfig& model) { return model.name == "eigenpro"; }

// Leaves train.batch and train.lr to the model unless they are given.
void read_kernel_machine_run(Reader& root, RunConfig& config) {
  if (!is_kernel_machine(config.model)) {
    return;
  }
  const Value* table = root.raw("train");
  const auto given = [table](const char* key) {
    return table != nullptr && table->find(key) != nullptr;
  };
  TrainConfig& train = config.train;
  train.auto_batch = !given("batch");
  train.auto_lr = !given("lr");
  if (given("drop_last") && !train.drop_last) {
    throw root.object("train").error("drop_last",
                                     "a kernel machine's step size is too large for an incomplete "
                                     "batch; remove this key");
  }
  train.drop_last = true;
  if (train.auto_lr && (train.momentum.value_or(0) != 0 || train.lr_scaling != "none")) {
    throw root.object("train").error(train.lr_scaling != "none" ? "lr_scaling" : "momentum",
                                     "a kernel machine chooses the largest stable step size of "
                                     "plain SGD; remove this key, or set lr");
  }
  if (train.auto_batch && config.parallel.microbatch_size) {
    throw root.object("parallel")
        .error("microbatch_size",
               "a kernel machine chooses its batch size; set microbatches instead, or train.batch");
  }
}

constexpr Feature kKernelMachine = "a kernel machine";

constexpr Constraint kKernelMachineConstraints[] = {
    {kKernelMachine, feature::kMixedPrecision, "train.precision",
     "its distances need float32 or float64", "set precision = \"full\""},
    {kKernelMachine, feature::kGpu, "train.device", "its centres stay in host memory",
     "set device = \"cpu\""},
    {kKernelMachine, "out-of-core multiplication", "train.out_of_core",
     "it does not multiply in tiles", "remove out_of_core"},
    {kKernelMachine, feature::kNoFlush, "parallel.schedule",
     "its step size is for one batch per update, on the newest weights", "set schedule = \"1f1b\""},
    {kKernelMachine, feature::kRuleOtherThanBsp, "parallel.rule",
     "its step size is for the gradient of the whole batch", "set rule = \"bsp\""},
    {kKernelMachine, feature::kOptimizerOtherThanSgd, "train.optimizer",
     "its preconditioner is derived for plain SGD",
     "set optimizer = \"sgd\", without nesterov or groups"},
};

Features kernel_machine_features(const RunConfig& config) {
  Features features;
  if (is_kernel_machine(config.model)) {
    features[kKernelMachine] = "model " + config.model.name;
  }
  return features;
}

}  // namespace

extern const ConfigHooks eigenpro_config_hooks = {.after_model = read_kernel_machine_run};
extern const MethodConstraints eigenpro_constraints = {kKernelMachineConstraints,
                                                       kernel_machine_features};

}  // namespace millrace
