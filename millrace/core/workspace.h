// How a layer's temporary memory depends on the number of samples.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>

#include "millrace/core/limits.h"
#include "millrace/core/profile.h"

namespace millrace {

// For `factor` times the profile's samples. Temporaries up to the size of the parameters are taken
// to be their gradients, which do not grow.
inline int64_t scaled_workspace_bytes(const LayerProfile& layer, double factor) {
  const int64_t fixed = std::min(layer.workspace_bytes, layer.parameter_bytes);
  const double scaled = static_cast<double>(layer.workspace_bytes - fixed) * factor;
  return std::llround(
      std::min(static_cast<double>(fixed) + scaled, static_cast<double>(kProfileBytesLimit)));
}

}  // namespace millrace
