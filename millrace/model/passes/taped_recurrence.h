// Spares recurrent layers the second forward pass in millrace::rnn_backward. Private to `model`.
#pragma once

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// The forward operator then saves a Tape, if the backward pass follows with the same weights.
void use_taped_recurrence(LayerGraphs& layer);

}  // namespace millrace::internal
