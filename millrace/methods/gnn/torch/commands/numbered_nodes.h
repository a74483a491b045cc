// The input of `millrace predict` for a graph network, from a tensor of node IDs.
#pragma once

#include "millrace/data/dataset.h"

namespace millrace {

// Replaces the user's IDs by node numbers. Throws Error(kBadFile) for an unknown ID. A tensor that
// is no list of integers is returned as it is, for Predictor to reject.
InputSamples numbered_nodes(const Dataset& dataset, const at::Tensor& given);

}  // namespace millrace
