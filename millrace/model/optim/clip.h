// Clipping of the gradient by its norm over all stages. Pure functions; the runtime and the oracles
// share them as they share the optimizer's arithmetic.
#pragma once

#include <ATen/core/Tensor.h>

namespace millrace {

// Sum of the squares of all elements, in double whatever the dtype (float32 or float64), in an
// order that depends on the sizes alone. The tensors are on one device; one scalar is read back.
double squared_norm(at::TensorList parts);
// The same as a float64 scalar that stays on the device. `parts` is not empty.
at::Tensor squared_norm_on_device(at::TensorList parts);

// What the mean gradient of norm `norm` is multiplied with so that its norm is at most `most`:
// most / norm where that is below 1, else 1. A norm that is not a number gives 1.
double clip_factor(double norm, double most);

}  // namespace millrace
