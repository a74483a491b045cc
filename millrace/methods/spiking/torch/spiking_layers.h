// Layers of spiking networks. Their tensors are [B, T, ...], with T time steps.
#pragma once

#include "millrace/model/layer.h"

namespace millrace {

// Leaky integrate-and-fire neurons. From input currents x and a potential of zero:
//   u[t] = decay u[t-1] (1 - s[t-1]) + x[t],   s[t] = 1 if u[t] >= threshold, else 0.
// The output is s. The backward pass goes through time and through the reset. For ds/du it takes
// the derivative of 1/2 + atan(pi (u / threshold - 1)) / pi, the surrogate gradient of Fang et al.,
// "Incorporating Learnable Membrane Time Constant ...", ICCV 2021.
// Requires 0 <= decay <= 1 and threshold > 0.
LayerPtr lif(std::string name, double decay, double threshold);
// [B, ...] -> [B, steps, ...]: the same input at every time step.
LayerPtr repeat_over_time(std::string name, int64_t steps);
// [B, T, ...] -> [B, ...]: of spikes, the firing rate.
LayerPtr mean_over_time(std::string name);
// Applies `layer` to each time step. It must be a builtin layer with one input that treats all
// samples alike and independently, such as conv2d, max_pool2d or flatten.
LayerPtr each_time_step(const LayerPtr& layer);

}  // namespace millrace
