#include "millrace/methods/eigenpro/kernel_machine_run.h"

namespace millrace {

bool is_kernel_machine(const ModelConfig& model) { return model.name == "eigenpro"; }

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

}  // namespace millrace
