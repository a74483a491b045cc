// The layer shapes of a builtin or converted model, for simulated accelerators.
#pragma once

#include "millrace/methods/accelerator/network.h"
#include "millrace/model/model.h"

namespace millrace {

// Runs one sample of zeros through the model, with the weights of one layer in memory at a time. A
// converted model has the sizes of its example. Throws Error(kUnsupported) for a graph network, or
// if there are no convolutions or linear layers, or too many.
accelerator::Network network_shapes(const Model& model);

}  // namespace millrace
