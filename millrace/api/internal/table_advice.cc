#include "millrace/api/internal/table_advice.h"

#include <fmt/format.h>

#include "millrace/base/counted.h"

namespace millrace::internal {

std::vector<std::string> table_advice(const RunConfig& config, int64_t rows) {
  constexpr int64_t kFewSteps = 100;
  constexpr int64_t kEnoughSteps = 500;
  const TrainConfig& train = config.train;
  std::vector<std::string> notes;
  if (config.model.name != "mlp" || config.data.name != "csv" || !train.init_weights.empty()) {
    return notes;
  }
  // With PyTorch's default initialization, each hidden layer divides the signal's variance by 6.
  // Adaptive optimizers make up for the small gradients.
  if (config.model.options.find("depth") == nullptr && train.optimizer == "sgd") {
    notes.emplace_back(
        "mlp at its default depth learns a table very slowly with sgd; set model.depth = 2");
  }
  const int64_t steps = rows / train.batch + (!train.drop_last && rows % train.batch > 0 ? 1 : 0);
  if (train.epochs == 1 && !train.max_steps && steps > 0 && steps < kFewSteps) {
    notes.push_back(fmt::format("one epoch of this table is only {}; set train.epochs = {}",
                                counted(steps, "step"), kEnoughSteps / steps));
  }
  return notes;
}

}  // namespace millrace::internal
