// The cost of a segment: consecutive layers that share a PE array and pass tiles to each other.
#pragma once

#include <vector>

#include "millrace/methods/accelerator/mesh_traffic.h"
#include "millrace/methods/accelerator/network.h"
#include "millrace/methods/accelerator/pe_placement.h"

namespace millrace::accelerator {

// Layers [first, end), for one sample.
struct PipelineSegment {
  int first = 0;
  int end = 0;
  SpatialOrganization organization = SpatialOrganization::kBlocked1d;
  std::vector<int> pes{};  // by layer
  // Whether all tiles fit their consumers' registers. The others also pass through the buffer.
  bool fine_grained = true;
  double dram_bytes = 0;
  double buffer_bytes = 0;
  double hottest_link_bytes = 0;
  double mean_hops = 0;
  double cycles = 0;
  const char* limit = "compute";  // or "link", "buffer" or "DRAM": the slowest, which sets `cycles`

  int depth() const { return end - first; }
  bool holds(int layer) const { return first <= layer && layer < end; }
};

// The elements that the layers read from, and write for, the rest of the network.
double boundary_elements(const Network& network, int first, int end);

// Every layer but the first must have its source in the segment. A tensor between two segments
// stays in the buffer if it goes to the next layer and takes at most half of it.
PipelineSegment simulate_segment(const Network& network, int first, int end,
                                 SpatialOrganization organization, const PeArray& array);

MeshTraffic segment_traffic(const Network& network, const PipelineSegment& segment,
                            const PeArray& array);

}  // namespace millrace::accelerator
