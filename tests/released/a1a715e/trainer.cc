// Trains a model through the Trainer class: trainer examples/trainer.toml
#include "millrace/api/trainer.h"

#include <cstdio>

#include "millrace/model/layers.h"

int main(int argc, char** argv) try {
  using namespace millrace;
  const RunConfig config = load_config(argc > 1 ? argv[1] : "examples/trainer.toml");
  DataSplits data = load_dataset(config);

  Model model{"two-layers", data.train->input(), {{}, at::kLong}, {}, {}, cross_entropy()};
  model.append(flatten("flatten"));
  model.append(linear("hidden", model.input.sample_elements(), 128));
  model.append(relu("relu"));
  model.append(linear("out", 128, data.train->num_classes()));

  Trainer trainer(config, std::move(model), std::move(data));
  trainer.add_observer(print_progress());
  trainer.fit();

  const at::Tensor weight = trainer.state_dict().at("out.weight");
  std::printf("test loss %.4f, largest output weight %.3f\n", trainer.evaluate().loss,
              weight.max().item<double>());
} catch (const millrace::Error& error) {
  std::fprintf(stderr, "%s\n", error.what());
  return 1;
}
