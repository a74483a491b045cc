// Lets a model choose its batch size and learning rate (Model::step_rule).
#pragma once

#include <optional>
#include <string>

#include "millrace/comm/world.h"
#include "millrace/core/run_config.h"
#include "millrace/model/model.h"

namespace millrace {

// Fills in the keys that `train` leaves to the model, and returns a note on them. Nothing if the
// model has no rule. Idempotent. Collective with a `world`: all take process 0's learning rate.
std::optional<std::string> apply_step_rule(TrainConfig& train, const Model& model,
                                           World* world = nullptr);

}  // namespace millrace
