// Writes the caller's tensors into a session of any layout.
#pragma once

#include "millrace/runtime/train/session.h"

namespace millrace {

// Collective; process 0's `values` count. See Trainer::load_state(). Throws RecoverableError, and
// changes nothing, if one does not fit. Returns false if there are none.
bool load_state(Session& session, const Model& model, const TrainConfig& config,
                const StateDict& values);

}  // namespace millrace
