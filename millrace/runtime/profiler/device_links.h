// Measures the links between the GPUs of one process.
#pragma once

#include <c10/core/Device.h>

#include "millrace/core/cluster.h"

namespace millrace {

// The latency and bandwidth of a tensor from one thread and device to another, on the route that
// device/peer_copies.h gives it.
NetworkLevel measure_device_link(at::Device from, at::Device to);

}  // namespace millrace
