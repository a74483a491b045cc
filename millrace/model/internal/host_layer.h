// Runs a layer that cannot run on a device within a stage that does. Private to `model`.
#pragma once

#include "millrace/model/layer.h"

namespace millrace::internal {

// The passes and commit() of `layer`, on host copies of their arguments. Outputs, gradients and
// buffer updates go back to `device`; what the layer saves stays on the host. `layer` must outlive
// the result.
LayerPtr host_layer(const Layer& layer, at::Device device);

}  // namespace millrace::internal
