// Which CPUs share a core, a cache and a NUMA node, and the choice of CPUs for ranks.
#pragma once

#include <string>
#include <vector>

namespace millrace {

// A hardware thread. A core and a cache are named by their lowest CPU.
struct CpuPlace {
  int node = 0;
  int cache = 0;  // of the last level
  int core = 0;
  int cpu = 0;
  auto operator<=>(const CpuPlace&) const = default;
};

// Sorted, so neighbours share the most. A CPU that `folder` does not describe is a core of its own.
std::vector<CpuPlace> read_topology(const std::vector<int>& cpus,
                                    const std::string& folder = "/sys/devices/system/cpu");

int num_physical_cores(const std::vector<CpuPlace>& topology);

// Disjoint sets of `threads` neighbouring CPUs, one per rank. SMT siblings are used only once every
// core has a thread. Empty if a core would stay free, or if there are too few CPUs.
std::vector<std::vector<int>> assign_cpus(const std::vector<CpuPlace>& topology, int ranks,
                                          int threads);

}  // namespace millrace
