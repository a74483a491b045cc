// Costs for tests that do not depend on the clock: times that follow from FLOPs and bytes, on an
// imaginary machine. They replace the measurements that a plan is made from. Commands that only
// measure, such as `millrace profile`, ignore them.
#pragma once

#include "millrace/base/environment.h"
#include "millrace/core/cluster.h"
#include "millrace/core/profile.h"

namespace millrace {

inline constexpr double kFixedLaunchS = 1e-5;  // of an operator on a GPU

// Fills in the times of a profile that was made without timing. One with launches is of a GPU.
Profile with_fixed_costs(Profile profile);

// Without the devices' memory. `link_delay_s` is added between processes.
Cluster fixed_cluster(int workers, int processes, double link_delay_s);

}  // namespace millrace
