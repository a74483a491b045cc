// FPDeep's weight balancing, and the features that row streaming keeps.
#pragma once

#include "millrace/methods/accelerator/fpdeep.h"

namespace millrace::accelerator {

// Fills each chip with its line buffers, its convolutions' weights, weights that overflow other
// chips, and the inputs that wait for their gradients, in this order. The rest, and the weights of
// linear layers, go off chip. Adds the traffic of hosted weights to the links.
void assign_fpga_memory(const Network& network, const FpgaChain& chain, FpdeepMapping& mapping);

}  // namespace millrace::accelerator
