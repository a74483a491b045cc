// Run by tests/processes/trainer_multiproc_test.sh: trainer_calls RUN.toml PROCESSES prints one
// line of results per process.
#include <ATen/ops/arange.h>

#include <cstdio>
#include <string>

#include "millrace/api/launch.h"
#include "millrace/api/trainer.h"

int main(int argc, char** argv) {
  const millrace::RunConfig config = millrace::load_config(argv[1]);
  if (const auto status =
          millrace::launch_processes(config, {.processes = std::stoi(argv[2])}, argc, argv)) {
    return *status;
  }
  const at::Tensor indices = at::arange(70);
  const millrace::Batch batch =
      millrace::load_dataset(config).train->get(indices.data_ptr<int64_t>(), 70, at::kFloat);
  millrace::Trainer trainer(config);
  trainer.step(batch);
  const double loss = trainer.step(batch);
  double weights = 0;
  for (const auto& [name, tensor] : trainer.state_dict()) {
    weights += tensor.square().sum().item<double>();
  }
  const auto outputs = trainer.predict(batch.input).sum(1).mul(indices).sum().item<double>();
  std::printf("result %a %a %a %a\n", loss, weights, outputs, trainer.evaluate().loss);
}
