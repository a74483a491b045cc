// Operator fusion: consecutive layers become one, whose operators the executor can combine. No plan
// can cut between them, and their gradients become ready together.
//
// Source: Hu et al., dPRO, MLSys 2022, arXiv:2205.02473, operator fusion. It compiles a group with
// XLA; here the group runs Millrace's existing kernels.
#pragma once

#include "millrace/methods/fusion/fusion_config.h"
#include "millrace/model/model.h"

namespace millrace {

// Replaces each range by a layer named "first..last". Tensors keep their names and initial values.
// A wavefront needs float32 on the CPU. Throws Error(kInvalidArgument) at train.fusion.layers.
void fuse_layers(Model& model, const FusionConfig& config);

}  // namespace millrace
