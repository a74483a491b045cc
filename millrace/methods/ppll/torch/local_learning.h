// Local learning as a rewrite of a classifier: a head (local_head.h) is inserted after every block
// but the last. Any plan and schedule then trains the blocks on their own losses.
#pragma once

#include <optional>

#include "millrace/methods/ppll/local_config.h"
#include "millrace/model/model.h"

namespace millrace {

// Does nothing without a `config`. The blocks depend on shapes only, never on a measurement, so a
// checkpoint fits every later run. Throws an Error with its key for a model that is no classifier
// or cannot be cut as asked. A converted model's other graphs get the heads too.
void add_local_heads(Model& model, const std::optional<LocalConfig>& config);

}  // namespace millrace
