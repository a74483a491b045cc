// Compares weights that each process has read from its own copy of a file. Nobody knows which copy
// is the intact one, so a difference is an error.
#pragma once

#include "millrace/comm/world.h"
#include "millrace/model/model.h"

namespace millrace {

// Collective. Compares checksums of all bytes, and leaves no mapped page resident. If a process
// differs from process 0, all throw Error(kInvalidArgument), which names its host and a tensor.
void check_same_weights(World& world, const StateDict& weights);

// The same for the tensors of a converted model that are mapped from files.
void check_same_mapped_weights(World& world, const Model& model);

}  // namespace millrace
