#include "millrace/runtime/train/step_rule.h"

#include <fmt/format.h>

#include <utility>

#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {

std::optional<std::string> apply_step_rule(TrainConfig& train, const Model& model, World* world) {
  if (!model.step_rule) {
    return std::nullopt;
  }
  const StepRule rule = model.step_rule();
  // The batch size is then stored and compared between processes like a given one. The last bits
  // of the learning rate may differ between processors, which would let replicas drift apart.
  if (std::exchange(train.auto_batch, false)) {
    train.batch = rule.batch;
  }
  if (train.auto_lr) {
    train.lr = broadcast(world, rule.lr(train.batch), kPatienceS);
  }
  return fmt::format("{} trains with batch {} and lr {:.6g}: {}", model.name, train.batch, train.lr,
                     rule.reason);
}

}  // namespace millrace
