// The table [train.out_of_core] of run.toml, and what it cannot be combined with.
#include "millrace/core/constraints.h"
#include "millrace/methods/out_of_core/out_of_core_config.h"
#include "millrace/planning/config/hooks.h"

namespace millrace {
namespace {

void read_out_of_core_table(Reader& train, TrainConfig& config) {
  if (train.raw("out_of_core") != nullptr) {
    config.method_options.set("out_of_core",
                              to_value(out_of_core_config_from(train.object("out_of_core"))));
  }
}

constexpr Feature kOutOfCore = "out-of-core multiplication";

constexpr Constraint kOutOfCoreConstraints[] = {
    {kOutOfCore, feature::kFloat64, "train.out_of_core", "the tiles are float32",
     "set dtype = \"float32\", or remove out_of_core"},
    {kOutOfCore, feature::kMixedPrecision, "train.out_of_core", "the tiles are float32",
     "set precision = \"full\", or remove out_of_core"},
    {kOutOfCore, feature::kGpu, "train.out_of_core", "its devices are emulated on the CPU",
     "set device = \"cpu\", or remove out_of_core"},
    {kOutOfCore, feature::kLibtorchKernels, "train.out_of_core",
     "the tiles run on Millrace's kernel", "set kernels = \"auto\", or remove out_of_core"},
};

Features out_of_core_features(const RunConfig& config) {
  Features features;
  if (out_of_core_config_of(config.train)) {
    features[kOutOfCore] = "[train.out_of_core]";
  }
  return features;
}

}  // namespace

extern const ConfigHooks out_of_core_config_hooks = {.read_train = read_out_of_core_table};
extern const MethodConstraints out_of_core_constraints = {kOutOfCoreConstraints,
                                                          out_of_core_features};

}  // namespace millrace
