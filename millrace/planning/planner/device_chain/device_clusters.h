// Groups devices by the speed of their links.
#pragma once

#include <vector>

#include "millrace/core/cluster.h"

namespace millrace::internal {

// Returns devices 0..workers-1 in clusters that fast links join. A link is fast if it lies above
// the largest ratio between neighbouring bandwidths. If that ratio is below 2, there is one
// cluster. Devices ascend within a cluster, and clusters by their first device.
std::vector<std::vector<int>> device_clusters(const Cluster& cluster, int workers);

}  // namespace millrace::internal
