// Corrects what a planner assumes of each device and link, by the times of their own passes and
// transfers. Figures that differ only by noise become equal, so that equal hosts keep their layers.
// Pure functions.
#pragma once

#include <vector>

#include "millrace/core/cluster.h"
#include "millrace/core/trace.h"

namespace millrace {

// Updates the `factors` on the devices' speeds, so that they explain their computing. `predicted_s`
// is by device, and `measured_s` by step and device. A profile's own error is common to all
// devices, so those that computed little change by the typical amount.
std::vector<double> speed_corrections(std::vector<double> factors,
                                      const std::vector<double>& predicted_s,
                                      const std::vector<std::vector<double>>& measured_s);

struct LinkCorrections {
  // By device: the factor on the bandwidth of its host's link. Between two devices, the smaller
  // one holds.
  std::vector<double> factors;
  double extra_latency_s = 0;  // of a message between busy hosts
};

// Updates the `earlier` corrections of the cluster's links. A device that has sent and received
// too little keeps its factor.
LinkCorrections link_corrections(const Cluster& cluster, LinkCorrections earlier,
                                 const std::vector<TraceTransfer>& transfers);

// Returns the cluster with the bandwidths that the transfers show, where those differ beyond the
// noise. `processes` has each device's, and the transfers' ends are processes.
Cluster with_measured_links(Cluster cluster, const std::vector<int>& processes,
                            std::vector<TraceTransfer> transfers);

}  // namespace millrace
